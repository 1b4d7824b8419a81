// Offers module names while the visitor types in the search box.

const input = document.getElementById("q");

input.addEventListener("input", async () => {
  const q = input.value;
  const response = await fetch(`${input.dataset.url}?${new URLSearchParams({ q })}`);
  if (!response.ok) return;
  const { names } = await response.json();
  // Responses can arrive out of order.
  if (q === input.value) input.list.replaceChildren(...names.map((name) => new Option(name)));
});
