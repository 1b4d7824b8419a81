"""The examples of the guides that need a whole site, and that site's files."""

from tests.support.doc_pages import blocks, read

MODELS = """
from django.db import models

class Product(models.Model):
    name = models.CharField(max_length=40)
    price = models.IntegerField()
"""
URLS = """
from django.urls import path
from shop.views import product_page

urlpatterns = [path("products/<int:pk>/", product_page)]
"""


def examples(page: str) -> list[str]:
    return [block.text for block in blocks(read(page)) if "test_guides.py" in block.left_out]
