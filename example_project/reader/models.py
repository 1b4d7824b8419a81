"""Key-value models for visitors, reads, bookmarks and preloads. They need no tables or migrations.

They live on the alias ``records``, whose writes are on the disk when they return, and which nothing evicts.
"""

from datetime import timedelta

from django.core.exceptions import ValidationError
from django.db import models
from django.urls import reverse

from django_keyspace import kv
from reader.catalogue import NAME_LENGTH_MAX, find_module

VISITOR_TIMEOUT = timedelta(days=30)
TOKEN_LENGTH = 32


def validate_shown(name: str) -> None:
    """Refuse the name of a module that the site does not show."""
    if find_module(name) is None:
        raise ValidationError("The site shows no module %(name)s.", code="not-shown", params={"name": name})


class Visitor(kv.Model):
    """A visitor, identified by a token in a cookie. Expires after 30 days without a visit."""

    token = models.CharField(max_length=TOKEN_LENGTH)
    reads = models.PositiveIntegerField(default=0)
    first_seen = models.DateTimeField(auto_now_add=True)
    last_seen = models.DateTimeField()

    class Meta:
        using = "records"
        key = "token"
        indexes = ["last_seen"]
        timeout = VISITOR_TIMEOUT


class Read(kv.Model):
    """The last time that a visitor read a module."""

    visitor = models.CharField(max_length=TOKEN_LENGTH)
    module = models.CharField(max_length=NAME_LENGTH_MAX)
    read_at = models.DateTimeField()

    class Meta:
        using = "records"
        key = ("visitor", "module")
        indexes = [("visitor", "read_at")]
        timeout = VISITOR_TIMEOUT


class Bookmark(kv.Model):
    """A module that a visitor wants to find again. Each index serves one way of filtering and sorting the list."""

    class Shelf(models.TextChoices):
        """The reading status."""

        LATER = "later", "To read"
        NOW = "now", "Reading"
        DONE = "done", "Read"

    visitor = models.CharField(max_length=TOKEN_LENGTH, editable=False)
    module = models.CharField(
        max_length=NAME_LENGTH_MAX, validators=[validate_shown], help_text="Such as json or unittest.mock."
    )
    shelf = models.CharField(max_length=5, choices=Shelf.choices, default=Shelf.LATER)
    stars = models.PositiveSmallIntegerField(choices=[(number, "★" * number) for number in range(1, 6)], default=3)
    note = models.TextField(blank=True, max_length=500)
    saved_at = models.DateTimeField(auto_now_add=True)
    changed_at = models.DateTimeField(auto_now=True)

    class Meta:
        using = "records"
        indexes = [("visitor", "saved_at"), ("visitor", "shelf", "saved_at"), ("visitor", "stars", "saved_at")]
        unique = [("visitor", "module")]
        ordering = ["-saved_at"]

    def __str__(self) -> str:
        return self.module

    def unique_error_message(self, model_class: type, unique_check: tuple[str, ...]) -> ValidationError:
        """Name the module. Django's message would name the fields, of which the form shows only one."""
        return ValidationError("A bookmark for %(module)s already exists.", "unique_together", {"module": self.module})

    def get_absolute_url(self) -> str:
        """Return the URL of the edit page."""
        return reverse("bookmark", args=[self.pk])


class Preload(kv.Model):
    """How many of a package's modules a background task has rendered. See ``tasks.py``."""

    package = models.CharField(max_length=NAME_LENGTH_MAX)
    task_id = models.CharField(max_length=64, default="")
    total = models.PositiveIntegerField()
    done = models.PositiveIntegerField(default=0)
    failed_names = models.JSONField(default=list)

    class Meta:
        using = "records"
        key = "package"
