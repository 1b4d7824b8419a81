// Makes a double click, or Enter pressed twice, count once. Sending a form again would report a conflict with its own first save.

(() => {
  let isSent = false;

  document.addEventListener("submit", (event) => {
    // A form that a script sends leaves the page open, and may be used again.
    if (event.defaultPrevented || event.target.method !== "post") return;
    if (isSent) event.preventDefault();
    isSent = true;
  });

  // The Back button can bring the page back with its state. A visitor may also stop the request, and correct the form.
  for (const type of ["pageshow", "input"]) window.addEventListener(type, () => { isSent = false; });

  // The second click may hit whichever button has moved under the mouse since the first.
  document.addEventListener("click", (event) => {
    const isRepeated = event.detail > 1;
    if (isRepeated && event.target.closest("button, [type=submit]")) event.preventDefault();
  });
})();
