"""Serves Oscar on loopback until stdin closes; prints the offers' URL and a session."""

import importlib
import secrets
import sys
import threading
from typing import Any

from django.apps import apps
from django.conf import settings
from django.contrib import auth
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.core.management import call_command
from django.core.servers import basehttp
from django.core.wsgi import get_wsgi_application
from django.test import Client
from django.urls import include, path

APPS = [*importlib.import_module("oscar").INSTALLED_APPS, "sorl.thumbnail"]
DEFAULTS = vars(importlib.import_module("oscar.defaults"))
CONTEXT_PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
    "oscar.core.context_processors.metadata",
]
urlpatterns = []


class CachedFiles(StaticFilesHandler):
    """Lets the browser keep scripts and styles, which makes pages load faster."""

    def serve(self, request: Any) -> Any:
        """Returns a static file."""
        response = super().serve(request)
        response["Cache-Control"] = "max-age=86400"
        return response


class NoMigrations(dict):
    """Makes Django create each application's tables directly, which is faster."""

    def __contains__(self, label: object) -> bool:
        return True

    def __missing__(self, label: str) -> None:
        return None


def configure(database: str) -> None:
    """Sets Oscar's defaults, and what its documentation requires."""
    templates = {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": CONTEXT_PROCESSORS},
    }
    settings.configure(
        **{name: value for name, value in DEFAULTS.items() if name.isupper()},
        SECRET_KEY=secrets.token_hex(),
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        STATIC_URL="/static/",
        SITE_ID=1,
        INSTALLED_APPS=APPS,
        MIGRATION_MODULES=NoMigrations(),
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            "django.contrib.messages.middleware.MessageMiddleware",
            "oscar.apps.basket.middleware.BasketMiddleware",
        ],
        SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies",
        TEMPLATES=[templates],
        HAYSTACK_CONNECTIONS={
            "default": {"ENGINE": "haystack.backends.simple_backend.SimpleEngine"}
        },
        DATABASES={
            "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database}
        },
        LOGGING={"version": 1},
    )


def create_data() -> str | None:
    """Creates an administrator and the parts of an offer; returns a session."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    products = apps.get_model("offer.Range").objects.create(name="Everything")
    for model, kind in ("offer.Condition", "Count"), ("offer.Benefit", "Percentage"):
        apps.get_model(model).objects.create(range=products, type=kind, value=5)
    client = Client()
    client.force_login(auth.get_user_model().objects.create_superuser("admin"))
    return client.session.session_key


def main() -> None:
    """Serves a new database, whose path is the program's argument."""
    configure(sys.argv[1])
    site = get_wsgi_application()
    session = create_data()
    shop: Any = apps.get_app_config("oscar")
    urlpatterns.append(path("i18n/", include("django.conf.urls.i18n")))
    urlpatterns.append(path("", include(shop.urls[0])))
    server = basehttp.ThreadedWSGIServer(("127.0.0.1", 0), basehttp.WSGIRequestHandler)
    application: Any = CachedFiles(site)
    server.set_app(application)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{server.server_port}/dashboard/offers/"
    print(url, session, flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
