"""A guestbook: all may read it, who is logged in may write."""

from django.contrib.auth import views as auth
from django.contrib.auth.forms import UserCreationForm
from django.contrib.auth.mixins import LoginRequiredMixin
from django.forms import ModelForm
from django.http import HttpResponse
from django.urls import path
from django.views.generic import CreateView

from .models import Entry


class Guestbook(LoginRequiredMixin, CreateView):
    model, fields, template_name, success_url = Entry, ["text"], "guestbook.html", "/"
    extra_context = {"entries": Entry.objects.select_related("author").order_by("id")}

    def form_valid(self, form: ModelForm) -> HttpResponse:
        form.instance.author = self.request.user
        return super().form_valid(form)


class SignUp(CreateView):
    form_class, template_name, success_url = UserCreationForm, "form.html", "/login"


urlpatterns = [
    path("", Guestbook.as_view(), name="guestbook"),
    path("signup", SignUp.as_view(), name="signup"),
    path("login", auth.LoginView.as_view(template_name="form.html"), name="login"),
    path("logout", auth.LogoutView.as_view(), name="logout"),
]
