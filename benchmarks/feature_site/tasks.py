"""The site's background task."""

from django.tasks import task


@task
def confirm(order_id: int) -> int:
    """Do nothing, so that only the backend's work is timed."""
    return order_id
