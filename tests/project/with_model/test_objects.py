import tempfile
import threading

from django.conf import settings
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings
from shop.models import Player


def names() -> list[str]:
    return sorted(player.name for player in Player.objects.all())


def replace_all(expected: list[str]) -> None:
    """Fail if an earlier test's changes are visible, then make such changes."""
    assert names() == expected
    Player.objects.all().delete()
    Player.objects.create(name="left behind")


class ClassDataTests(TestCase):
    player: Player

    @classmethod
    def setUpTestData(cls) -> None:
        cls.player = Player.objects.create(name="of the class")

    def test_first(self) -> None:
        self.player.score += 1
        self.player.save()
        self.assertEqual(Player.objects.get(score=1), self.player)
        replace_all(["migrated", "of the class"])

    test_second = test_first

    async def test_async(self) -> None:
        self.assertEqual((await Player.objects.all().adelete())[0], 2)

    def test_thread(self) -> None:
        thread = threading.Thread(target=Player.objects.create, kwargs={"name": "threaded"})
        thread.start()
        thread.join()
        replace_all(["migrated", "of the class", "threaded"])


class TransactionTests(TransactionTestCase):
    def test_first(self) -> None:
        replace_all(["migrated"])

    test_second = test_first


@override_settings(CACHES={**settings.CACHES, "dummy": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}})
class AddedAliasTests(TestCase):
    def test_first(self) -> None:
        replace_all(["migrated"])

    test_second = test_first


class OwnLocationTests(SimpleTestCase):
    created: list[str] = []

    @classmethod
    def setUpClass(cls) -> None:
        folder = cls.enterClassContext(tempfile.TemporaryDirectory())
        own = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": folder}
        cls.enterClassContext(override_settings(CACHES={"default": own, "records": own}))
        super().setUpClass()

    def test_first(self) -> None:
        self.assertEqual(names(), self.created)
        self.created.append(Player.objects.create(name=self.id()).name)

    test_second = test_first
