"""The site's content security policy."""

from collections.abc import Callable

from django.http import HttpRequest, HttpResponse

View = Callable[[HttpRequest], HttpResponse]
POLICY = (
    "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; "
    "script-src 'self'; connect-src 'self'"
)


def content_security_policy(get_response: View) -> View:
    """Return a middleware that sends the policy. Pages hold documentation texts that others wrote."""

    def middleware(request: HttpRequest) -> HttpResponse:
        response = get_response(request)
        if not request.path.startswith("/admin/"):  # the admin has scripts and styles of its own
            response.headers.setdefault("Content-Security-Policy", POLICY)
        return response

    return middleware
