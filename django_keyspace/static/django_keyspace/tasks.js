// Sends each form once. The second request of a double click would retry the tasks again, or report that none had failed.
"use strict";
{
    let isSubmitted = false;

    document.addEventListener("submit", (event) => {
        if (event.defaultPrevented || event.target.method !== "post") {
            return;
        }
        if (isSubmitted) {
            event.preventDefault();
        }
        isSubmitted = true;
    });

    // The back button may restore the page with this script's state.
    window.addEventListener("pageshow", () => {
        isSubmitted = false;
    });
}
