"""The least that Django needs."""

from trio_extreme import Settings

EVENT_STORE = Settings.from_env()

ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
INSTALLED_APPS = ["examples.django_shop", "trio_extreme.django"]
ROOT_URLCONF = "examples.django_shop.views"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
