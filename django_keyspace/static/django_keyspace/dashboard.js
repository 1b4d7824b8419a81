// Makes a double click, or Enter pressed twice, delete or invalidate once. A second request would report that there was nothing to do.

(() => {
  "use strict";

  let isSent = false;

  document.addEventListener("submit", (event) => {
    if (!event.target.matches(".keyspace form[method=post]")) return;
    if (isSent) event.preventDefault();
    isSent = true;
  });

  // The Back button can bring this page back with its state.
  window.addEventListener("pageshow", () => { isSent = false; });

  // After a quick answer, the second click lands on the next page, and on whatever is under the mouse there.
  document.addEventListener("click", (event) => {
    if (event.detail > 1 && event.target.closest(".keyspace :is(a, button, [type=submit])")) event.preventDefault();
  });
})();
