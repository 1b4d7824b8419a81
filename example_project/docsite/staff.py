"""The page ``/staff/``. Its fragment declares no tags, and still follows each change of a user or a group."""

from django.contrib.admin.views.decorators import staff_member_required
from django.contrib.auth.models import User
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils import timezone


@staff_member_required
def staff(request: HttpRequest) -> HttpResponse:
    """List the users who can open the admin, with their groups."""
    users = User.objects.filter(is_staff=True).order_by("username").prefetch_related("groups")
    return render(request, "reader/staff.html", {"users": users, "now": timezone.now()})
