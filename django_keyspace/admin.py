"""Registers the pages about stores and tasks in the site's admin. Django imports this module if the site has one."""

from django.contrib import admin

from django_keyspace.dashboard.pages import StoreAdmin
from django_keyspace.models import Store
from django_keyspace.task_entries import tasks_alias

admin.site.register(Store, StoreAdmin)

if tasks_alias() is not None:
    from django_keyspace.task_backend.admin import StoredTaskAdmin
    from django_keyspace.task_backend.models import StoredTask

    admin.site.register(StoredTask, StoredTaskAdmin)
