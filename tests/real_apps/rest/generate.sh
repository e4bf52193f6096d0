#!/bin/sh
# Generates an API for notes with Django REST framework. It demands a token, and has five notes on a page.
set -eu

sh ../django.sh

cat >>config/settings.py <<'END'
INSTALLED_APPS += ["rest_framework", "rest_framework.authtoken"]
REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework.authentication.TokenAuthentication"],
    "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    "DEFAULT_PAGINATION_CLASS": "rest_framework.pagination.PageNumberPagination",
    "PAGE_SIZE": 5,
}
END

cat >config/urls.py <<'END'
from django.urls import path
from notes.models import Note
from rest_framework import routers, serializers, viewsets
from rest_framework.authtoken.views import obtain_auth_token

class NoteSerializer(serializers.ModelSerializer):
    class Meta:
        model = Note
        fields = ["id", "text"]

class NoteViewSet(viewsets.ModelViewSet):
    # With the newest first, each write moves a note to the next page.
    queryset = Note.objects.order_by("-id")
    serializer_class = NoteSerializer

router = routers.SimpleRouter()
router.register("notes", NoteViewSet)
urlpatterns = [path("token/", obtain_auth_token), *router.urls]
END
