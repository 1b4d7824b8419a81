"""A preview of django-import-export reports the changes of an import, and makes none."""

from typing import Any

import pytest
from django.db import models as f

from tests.kv.conftest import Define

resources = pytest.importorskip("import_export.resources")
tablib = pytest.importorskip("tablib")


@pytest.mark.parametrize("is_bulk", [False, True])
def test_a_preview_changes_no_object(define: Define, db: None, is_bulk: bool) -> None:
    product = define(meta={"using": "other"}, sku=f.SlugField(primary_key=True), cents=f.IntegerField())

    class Products(resources.ModelResource):
        class Meta:
            model = product
            import_id_fields = ["sku"]
            use_bulk = is_bulk

        def for_delete(self, row: Any, instance: Any) -> bool:
            return row["cents"] == 0

    before = {"bread": 100, "cheese": 200}
    product.objects.bulk_create(product(sku, cents) for sku, cents in before.items())
    rows = tablib.Dataset(("bread", 999), ("dates", 300), ("cheese", 0), headers=["sku", "cents"])
    for is_preview, expected in ((True, before), (False, {"bread": 999, "dates": 300})):
        result = Products().import_data(rows, dry_run=is_preview, raise_errors=True)
        assert [row.import_type for row in result.rows] == ["update", "new", "delete"]
        assert dict(product.objects.values_list("sku", "cents")) == expected
