from django.db import migrations
from shop.models import Player


def add_player(apps: object, schema_editor: object) -> None:
    Player.objects.create(name="migrated")


class Migration(migrations.Migration):
    operations = [migrations.RunPython(add_player)]
