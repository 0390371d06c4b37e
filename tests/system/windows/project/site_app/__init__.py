"""The app of manage.py."""
