"""Reads the example site's HTML."""

from html.parser import HTMLParser

VOID = {"meta", "link", "input", "rect", "br", "img", "path"}


class Balance(HTMLParser):
    """Checks that elements are closed in the order in which they were opened."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.ids: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.ids += [value or "" for key, value in attrs if key == "id"]
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        if tag not in VOID:
            assert self.open.pop() == tag


def text_of(response) -> str:
    return response.content.decode()


def token_of(browser) -> str:
    """Return the visitor's token from the signed cookie of a test client."""
    return browser.cookies["visitor"].value.partition(":")[0]
