"""What a site needs when it comes from django-redis."""
