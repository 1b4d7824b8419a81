"""An object that moves to another alias in a save with an unknown outcome is looked for there."""

import pytest

from tests.kv.writes.test_lost_answers import Parcel, failing_write

pytestmark = pytest.mark.usefixtures("embedded_alias")


def test_a_copy_into_the_models_own_alias_is_not_looked_for_where_it_was_read() -> None:
    Parcel.objects.using("other").bulk_create([Parcel(label="books"), Parcel(label="unrelated")])
    parcel = Parcel.objects.using("other").get(label="books")
    parcel.pk = None
    with failing_write(arrives=True):
        parcel.save(using="default")
    assert parcel.pk == Parcel.objects.using("other").get(label="unrelated").pk
    assert parcel.refresh().label == "books"
