"""Forms for bookmarks and tips."""

from typing import Any

from django import forms

from django_keyspace import kv
from reader.models import Bookmark


class NoteField(forms.CharField):
    """Counts a line break as one character, as the browser does while you type. The browser then sends two."""

    def to_python(self, value: Any) -> Any:
        """Return the text with plain line breaks."""
        return super().to_python(value).replace("\r\n", "\n")


class BookmarkForm(kv.ModelForm):
    """Edits a bookmark. A hidden revision field detects changes made in another tab."""

    class Meta:
        model = Bookmark
        fields = ("module", "shelf", "stars", "note")
        field_classes = {"note": NoteField}
        widgets = {
            "module": forms.TextInput(attrs={"autocapitalize": "none"}),
            "note": forms.Textarea(attrs={"rows": 4}),
        }


class FilterForm(forms.Form):
    """Optional filters and ordering for the bookmark list."""

    ORDERS = {
        "newest": ("Newest first", "-saved_at"),
        "oldest": ("Oldest first", "saved_at"),
        "stars": ("Best first", "-stars"),
    }

    shelf = forms.ChoiceField(required=False, choices=[("", "All shelves"), *Bookmark.Shelf.choices])
    stars = forms.TypedChoiceField(
        required=False,
        coerce=int,
        empty_value=None,
        label="At least",
        choices=[("", "Any stars"), *((number, "★" * number) for number in range(2, 6))],
    )
    order = forms.ChoiceField(required=False, choices=[(name, label) for name, (label, _) in ORDERS.items()])

    def query(self, visitor: str) -> Any:
        """Return a visitor's bookmarks. If the form is invalid, the filters are ignored."""
        wanted = {name: value for name, value in self.cleaned_data.items() if value} if self.is_valid() else {}
        found = Bookmark.objects.filter(visitor=visitor)
        if "shelf" in wanted:
            found = found.filter(shelf=wanted["shelf"])
        if "stars" in wanted:
            found = found.filter(stars__gte=wanted["stars"])
        return found.order_by(self.ORDERS[wanted.get("order", "newest")][1])


class TipForm(forms.Form):
    """Edits a module's tip."""

    tip = forms.RegexField(r"\A[^\r\n]*\Z", max_length=200, required=False, strip=True)
