#!/bin/sh
# Generates a Django project with its default settings, and an app in it that stores notes.
set -eu

.venv/bin/django-admin startproject config .
.venv/bin/python manage.py startapp notes
echo 'INSTALLED_APPS += ["notes"]' >>config/settings.py

cat >notes/models.py <<'END'
from django.db import models

class Note(models.Model):
    text = models.CharField(max_length=100)
END

mkdir -p notes/templates/notes
echo '<form method="post">{% csrf_token %}{{ form }}</form>' >notes/templates/notes/note_form.html

cat >>config/urls.py <<'END'
from django.views.generic import CreateView
from notes.models import Note

urlpatterns += [path("notes", CreateView.as_view(model=Note, fields=["text"], success_url="/notes"))]
END

.venv/bin/python manage.py makemigrations notes
