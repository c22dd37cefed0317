"""The models of the shop."""

from django.db import models


class Order(models.Model):
    email: models.CharField[str, str] = models.CharField(max_length=100)
    confirmed: models.BooleanField[bool, bool] = models.BooleanField(default=False)

    def __str__(self) -> str:
        return self.email
