#!/bin/sh
# Generates the Django project that `admin` and `rest` have in common: notes in PostgreSQL.
set -eu

packages/bin/django-admin startproject config .
packages/bin/python manage.py startapp notes

cat >>config/settings.py <<'END'
DEBUG = False
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS += ["notes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "HOST": "db.internal", "NAME": "postgres", "USER": "postgres"}}
# The usual hasher takes a core for a second with each login.
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
LOGGING = {"version": 1, "handlers": {"stderr": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["stderr"]}}
END

cat >notes/models.py <<'END'
from django.db import models

class Note(models.Model):
    text = models.CharField(max_length=100)

    def __str__(self):
        return self.text
END

# The command would otherwise look for the database, which does not run yet.
echo 'from config.settings import *; DATABASES = {}' >offline.py
packages/bin/python manage.py makemigrations notes --settings offline
