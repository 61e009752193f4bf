import os

SECRET_KEY = os.environ["SECRET_KEY"]  # the same on every node
ALLOWED_HOSTS = ["*"]
USE_X_FORWARDED_HOST = True  # set by the proxy of litefs
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ.get("DATABASE", "/litefs/guestbook.db"),
        "OPTIONS": {
            "init_command": "PRAGMA journal_mode = WAL",
            "timeout": 10,  # longer than a failover: writes wait for it
            "transaction_mode": "IMMEDIATE",  # else those that read first do not wait
        },
    }
}

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "guestbook",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": ["django.contrib.auth.context_processors.auth"]},
    }
]
# Logins are writes, and the default hasher takes ten times as long.
PASSWORD_HASHERS = ["django.contrib.auth.hashers.ScryptPasswordHasher"]
ROOT_URLCONF = "guestbook.views"
LOGIN_URL, LOGIN_REDIRECT_URL, LOGOUT_REDIRECT_URL = "login", "/", "/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
