"""Connects models to the rest of a site: system checks, permissions and django-import-export."""
