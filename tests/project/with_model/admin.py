from django.contrib import admin
from shop.models import Player

from django_keyspace import kv


@admin.register(Player)
class PlayerAdmin(kv.ModelAdmin):
    list_display = ["name", "score"]
