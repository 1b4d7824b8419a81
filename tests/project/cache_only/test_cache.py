import copy
import unittest

from django.conf import settings
from django.core.cache import cache, caches
from django.test import SimpleTestCase, override_settings
from shop.apps import held_since_startup

caches["records"].delete("order")
SEEN_ON_IMPORT = cache.get("page")
SPELLED_OUT = copy.deepcopy(settings.CACHES)
SPELLED_OUT["default"] |= {
    "LOCATION": f"embedded:{settings.BASE_DIR}/shop/../var/cache",
    "OPTIONS": {"max_bytes": "8M"},
}


class PlainTests(unittest.TestCase):
    def test_the_cache_is_temporary(self) -> None:
        self.assertIsNone(SEEN_ON_IMPORT)
        self.assertIsNone(cache.get("page"))
        cache.clear()

    def test_a_cache_object_from_startup_uses_the_temporary_store(self) -> None:
        held_since_startup.set("held", 1)
        self.assertEqual(caches["records"].get("held"), 1)


@override_settings(CACHES=SPELLED_OUT)
class OverrideTests(SimpleTestCase):
    def test_another_spelling_of_the_sites_folder_is_replaced(self) -> None:
        self.assertIsNone(cache.get("page"))
        cache.set("other", 1)
