"""The reader's URLs."""

from django.urls import path, register_converter

from reader import bookmarks, names, tasks, tips, views
from reader.catalogue import NAME_LENGTH_MAX


class ModuleNameConverter:
    """Matches a dotted module name. The view checks that the module exists."""

    regex = rf"[A-Za-z][A-Za-z0-9_.]{{0,{NAME_LENGTH_MAX - 1}}}"

    def to_python(self, value: str) -> str:
        """Return the name unchanged."""
        return value

    def to_url(self, value: str) -> str:
        """Return the name unchanged."""
        return value


register_converter(ModuleNameConverter, "module")

urlpatterns = [
    path("", views.index, name="index"),
    path("module/<module:name>/", views.module, name="module"),
    path("module/<module:name>/preload/", tasks.preload, name="preload"),
    path("module/<module:name>/tip/", tips.edit_tip, name="tip"),
    path("complete/", names.complete, name="complete"),
    path("most-read/", views.most_read, name="most-read"),
    path("python/", views.python_facts, name="python"),
    path("bookmarks/", bookmarks.bookmarks, name="bookmarks"),
    path("bookmarks/new/", bookmarks.new_bookmark, name="new-bookmark"),
    path("bookmarks/<int:pk>/", bookmarks.bookmark, name="bookmark"),
    path("bookmarks/<int:pk>/delete/", bookmarks.delete_bookmark, name="delete-bookmark"),
]
