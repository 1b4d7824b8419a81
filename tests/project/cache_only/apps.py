from django.apps import AppConfig
from django.core.cache import caches

held_since_startup = caches["records"]


class ShopConfig(AppConfig):
    name = "shop"
