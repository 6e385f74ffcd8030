"""Serves Django's admin on loopback until stdin closes; prints URL and session."""

import secrets
import sys
import threading

from django.conf import settings
from django.contrib import admin, auth
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.core.management import call_command
from django.core.servers import basehttp
from django.core.wsgi import get_wsgi_application
from django.test import Client
from django.urls import path

APPS = "admin", "auth", "contenttypes", "messages", "staticfiles"
ENGINE = "django.template.backends.django.DjangoTemplates"
CONTEXT = {"context_processors": ["django.contrib.auth.context_processors.auth"]}
settings.configure(
    SECRET_KEY=secrets.token_hex(),
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    STATIC_URL="/static/",
    INSTALLED_APPS=[f"django.contrib.{app}" for app in APPS],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies",
    TEMPLATES=[{"BACKEND": ENGINE, "APP_DIRS": True, "OPTIONS": CONTEXT}],
    DATABASES={
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}
    },
    LOGGING={"version": 1},
)
site = get_wsgi_application()
call_command("migrate", verbosity=0)
user = auth.get_user_model().objects.create_superuser("admin")
user.password = "!"  # no password matches it, so the session is the only way in
user.save()
client = Client()
client.force_login(user)
admin.site.site_url = None
urlpatterns = [path("", admin.site.urls)]


class CachedFiles(StaticFilesHandler):
    """Lets the browser keep scripts and styles, which makes pages load faster."""

    def serve(self, request):
        """Returns a static file."""
        response = super().serve(request)
        response["Cache-Control"] = "max-age=86400"
        return response


server = basehttp.ThreadedWSGIServer(("127.0.0.1", 0), basehttp.WSGIRequestHandler)
server.set_app(CachedFiles(site))
threading.Thread(target=server.serve_forever, daemon=True).start()
print(f"http://127.0.0.1:{server.server_port}/", client.session.session_key, flush=True)
sys.stdin.read()
