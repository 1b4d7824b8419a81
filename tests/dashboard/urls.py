"""The admin, and for the browser a page that shows another one as narrow as a phone."""

from django.contrib import admin
from django.contrib.auth import login
from django.contrib.auth.models import User
from django.http import HttpRequest, HttpResponse
from django.urls import path

PHONE = """<!doctype html><title>waits</title><iframe width="360" height="800" src="{}"></iframe><script>
const frame = document.querySelector("iframe");
frame.onload = () => {{
  const page = frame.contentDocument;
  const main = page.querySelector(".keyspace");
  const colours = frame.contentWindow.getComputedStyle(page.body).backgroundColor;
  document.title = [page.documentElement.scrollWidth, main ? main.textContent.length : 0, colours].join("|");
}};
</script>"""


def phone(request: HttpRequest) -> HttpResponse:
    """Logs the only user in: the browser has no other way to come by a session."""
    login(request, User.objects.get(), backend="django.contrib.auth.backends.ModelBackend")
    return HttpResponse(PHONE.format(request.GET["page"].replace('"', "")))


urlpatterns = [path("admin/", admin.site.urls), path("phone/", phone)]
