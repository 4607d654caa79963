"""A Django application that stores orders as events, and counts them in a table.

Set TRIO_EXTREME_URL as in docs/guides/blocking.md, and then:

    pip install -e '.[grpc]' django gunicorn
    export DJANGO_SETTINGS_MODULE=examples.django_shop.settings
    python -m django migrate --run-syncdb
    python -m django count_sales &
    gunicorn --preload --workers 2 'django.core.wsgi:get_wsgi_application()' &
    curl -d item=tea localhost:8000/orders
    curl localhost:8000/sales
"""
