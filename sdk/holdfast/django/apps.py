"""The configuration of the Django app."""

from django.apps import AppConfig


class HoldfastConfig(AppConfig):
    name = "holdfast.django"
    label = "holdfast"
    verbose_name = "Holdfast"
