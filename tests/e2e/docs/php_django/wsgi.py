"""The same application as index.php. The test writes the recipe's code to download.py."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, HttpResponseForbidden
from django.middleware.csrf import get_token
from django.urls import path

from .download import download

settings.configure(
    SECRET_KEY="a-secret-for-this-test",
    ALLOWED_HOSTS=["shop.example.com"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware", "django.middleware.csrf.CsrfViewMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)


def login(request):
    request.session["user"] = request.POST.get("user")
    get_token(request)
    return HttpResponse()


urlpatterns = [
    path("visitor", lambda request: HttpResponse(f"{request.headers['X-Real-IP']} {request.build_absolute_uri()}")),
    path("login", login),
    path("upload", lambda request: HttpResponse(str(len(request.body)))),
    path("report", lambda request: download() if request.session.get("user") else HttpResponseForbidden()),
    path("shared-report", lambda request: download() if os.path.exists("/srv/shop/is-shared") else HttpResponseForbidden()),
]
application = get_wsgi_application()
