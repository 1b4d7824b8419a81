// Ranks the results of a search. A scorer replaces Sphinx's own, so it has to name the weights too.
var Scorer = {
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: {},
  objPrioDefault: 0,

  // Several classes have methods of the same name, and most readers want the cache's. Pages for maintainers come last.
  score([page, , anchor, , score]) {
    if (page.startsWith("docs/internals/")) return score - 100;
    return page === "docs/reference/cache" && anchor ? score + 1 : score;
  },
};
