"""The visitors' bookmarks in Django's admin."""

from django.contrib import admin
from django.db.models import TextField
from django.forms import ModelForm
from django.http import HttpRequest

from django_keyspace import kv
from reader import visitors
from reader.forms import NoteField
from reader.models import Bookmark


@admin.register(Bookmark)
class BookmarkAdmin(kv.ModelAdmin):
    """Uses the same options as Django's ModelAdmin."""

    list_display = ["module", "shelf", "stars", "saved_at"]
    list_editable = ["stars"]
    list_filter = ["shelf", "stars"]
    search_fields = ["module", "note"]
    date_hierarchy = "saved_at"
    show_facets = admin.ShowFacets.ALWAYS
    formfield_overrides = {TextField: {"form_class": NoteField}}
    actions = ["mark_read"]
    view_on_site = False  # only its owner can open a bookmark's page

    class Media:
        """Makes a double click on Save count once."""

        js = ["single_click.js"]

    def save_model(self, request: HttpRequest, obj: Bookmark, form: ModelForm, change: bool) -> None:
        """Give a new bookmark to whoever adds it."""
        if not change:
            obj.visitor = visitors.get_or_create_token(request)
        super().save_model(request, obj, form, change)

    @admin.action(description="Mark as read", permissions=["change"])
    def mark_read(self, request: HttpRequest, queryset: kv.QuerySet[Bookmark]) -> None:
        """Move bookmarks to the last shelf."""
        self.message_user(request, f"Marked {queryset.update(shelf=Bookmark.Shelf.DONE)} as read.")
