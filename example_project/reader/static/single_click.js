// Makes a double click on a button count once. The second click would send the form again, or hit whichever button has
// moved under the mouse since the first.

document.addEventListener("click", (event) => {
  const isRepeated = event.detail > 1;
  if (isRepeated && event.target.closest("button, [type=submit]")) event.preventDefault();
});
