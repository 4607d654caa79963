"""The connection that all threads share. Each process opens its own at its first call, also after a fork."""

from django.conf import settings

from trio_extreme import blocking

conn = blocking.open_connection(settings.EVENT_STORE)
