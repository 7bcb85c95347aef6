"""A shop with Django's own sessions, login and CSRF protection. Usage: python shop.py PORT DIRECTORY"""

import os
import sys
from pathlib import Path

import django
from django.conf import settings
from django.core.management import call_command

port, root = sys.argv[1], Path(sys.argv[2])
settings.configure(
    SECRET_KEY="a-secret-for-this-test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": root / "shop.sqlite3"}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"],
    MIDDLEWARE=[
        "django.middleware.security.SecurityMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    TEMPLATES=[{
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "OPTIONS": {"loaders": [("django.template.loaders.locmem.Loader", {"registration/login.html": "{% csrf_token %}"})]},
    }],
    # The default hasher takes up to a second for each login.
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    LOGIN_URL="/login/",
    LOGIN_REDIRECT_URL="/",
    LOGOUT_REDIRECT_URL="/",
)
django.setup()

# These modules need the settings.
from django.contrib.auth.decorators import login_required
from django.contrib.auth.models import User
from django.contrib.auth.views import LoginView, LogoutView
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.http import require_POST
from django.views.static import serve


@login_required
def cart(request):
    return HttpResponse(f"{request.user} has {request.session.get('items', 0)} items")


@login_required
@require_POST
def add(request):
    request.session["items"] = request.session.get("items", 0) + 1
    return HttpResponse(status=204)


@login_required
def invoice(request):
    """Returns a FileResponse with Last-Modified, or 304."""
    return serve(request, f"{request.user}.txt", document_root=root)


urlpatterns = [
    path("login/", LoginView.as_view()),
    path("logout/", LogoutView.as_view()),
    path("cart/", cart),
    path("add/", add),
    path("invoice/", invoice),
]

call_command("migrate", verbosity=0)
for name in ["ann", "bob"]:
    User.objects.create_user(name, password="a-password")
    file = root / f"{name}.txt"
    file.write_text(f"The invoice of {name}")
    # An old file gets a long heuristic lifetime.
    os.utime(file, (1_700_000_000, 1_700_000_000))
call_command("runserver", f"127.0.0.1:{port}", use_reloader=False)
