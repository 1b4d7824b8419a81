"""The tests in ``pages.py`` need this folder's settings: see ``test_dashboard.py``."""

from django.conf import settings

collect_ignore = [] if "django.contrib.admin" in settings.INSTALLED_APPS else ["pages.py", "settings.py", "urls.py"]
