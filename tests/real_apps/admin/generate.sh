#!/bin/sh
# Generates Django's admin for notes. Redis has the sessions, and loses them in a crash.
set -eu

sh ../django.sh

cat >>config/settings.py <<'END'
CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "redis://redis.internal"}}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
END

cat >notes/admin.py <<'END'
from django.contrib import admin
from .models import Note

admin.site.register(Note, list_per_page=5)
END
