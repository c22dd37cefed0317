"""Writes a large Django project, whose tasks both coordq and Celery can run."""

from __future__ import annotations

import compileall
from pathlib import Path

APPS = 40
MODELS_PER_APP = 15

_SETTINGS = """
SECRET_KEY = "benchmark"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", *{apps!r}]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
"""
_MODEL = """
class Record{number}(models.Model):
    title = models.CharField(max_length=200)
    body = models.TextField()
    amount = models.DecimalField(max_digits=10, decimal_places=2)
    created = models.DateTimeField(auto_now_add=True)
    is_public = models.BooleanField(default=False)
    owner = models.ForeignKey("auth.User", models.CASCADE, related_name="+")
    parent = models.ForeignKey("self", models.CASCADE, null=True)
"""
_FORM = """
class Form{number}(forms.ModelForm):
    class Meta:
        model = models.Record{number}
        fields = "__all__"
"""
_JOBS = """
import datetime
from . import forms

def {app}_update(key: int, title: str = "") -> None: ...
def {app}_export(keys: list[int], since: datetime.date | None = None) -> dict[str, int]: ...

TASKS = [{app}_update, {app}_export]
"""
_PROBES = """
import importlib, time

def note(path: str) -> None:
    with open(path, "a") as file:
        print(time.monotonic(), file=file)

TASKS = [task for app in {apps!r} for task in importlib.import_module(app + ".jobs").TASKS]
"""
_FOR_COORDQ = """
import coordq, probes

agent = coordq.Agent("project")
for task in probes.TASKS:
    agent.task(task)
agent.task(name="note")(probes.note)

@agent.task(isolation="process")
def isolated(path: str) -> None:
    probes.note(path)
"""
_FOR_CELERY = """
import celery, django

django.setup()
import probes

app = celery.Celery("project", broker={url!r}, backend={url!r})
for task in probes.TASKS:
    app.task(task)
app.task(name="note")(probes.note)
"""


def write_project(folder: Path, url: str) -> None:
    """Writes and compiles it, with the modules `project_settings`, `on_coordq` and `on_celery`."""
    apps = [f"app{number}" for number in range(APPS)]
    models = "".join(_MODEL.format(number=number) for number in range(MODELS_PER_APP))
    forms = "".join(_FORM.format(number=number) for number in range(MODELS_PER_APP))
    files = {
        "project_settings.py": _SETTINGS.format(apps=apps),
        "probes.py": _PROBES.format(apps=apps),
        "on_coordq.py": _FOR_COORDQ,
        "on_celery.py": _FOR_CELERY.format(url=url),
    }
    for app in apps:
        (folder / app).mkdir()
        files[f"{app}/__init__.py"] = ""
        files[f"{app}/models.py"] = f"from django.db import models\n{models}"
        files[f"{app}/forms.py"] = f"from django import forms\nfrom . import models\n{forms}"
        files[f"{app}/jobs.py"] = _JOBS.format(app=app)
    for name, text in files.items():
        (folder / name).write_text(text)
    compileall.compile_dir(folder, quiet=1)
