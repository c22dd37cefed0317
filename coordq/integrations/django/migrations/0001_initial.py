"""Creates the table of the outbox."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The app's first migration."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="UnsentTask",
            fields=[
                ("id", models.CharField(max_length=22, primary_key=True, serialize=False)),
                ("namespace", models.TextField()),
                ("task", models.TextField()),
                ("due_ms", models.BigIntegerField()),
                ("error", models.TextField(default="")),
            ],
            options={"default_permissions": ()},
        ),
    )
