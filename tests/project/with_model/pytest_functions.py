from collections.abc import Iterator

import pytest
from shop.models import Player
from shop.test_objects import replace_all


@pytest.fixture(scope="module")
def shared() -> Iterator[None]:
    player = Player.objects.create(name="shared")
    yield
    player.delete()


@pytest.mark.django_db
@pytest.mark.parametrize("repeat", range(3))
def test_function(request: pytest.FixtureRequest, repeat: int) -> None:
    request.getfixturevalue("shared")
    replace_all(["migrated", "shared"])


@pytest.mark.parametrize("repeat", range(2))
def test_function_without_a_database(repeat: int) -> None:
    Player.objects.create(name="unique")
