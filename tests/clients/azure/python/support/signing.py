"""Signs a request of the `requests` library with the access key, as the server SDKs do."""

import time

import jwt
from requests.auth import AuthBase

from .gateway import ACCESS_KEY


class Signed(AuthBase):
    def __call__(self, request):
        token = jwt.encode(
            {"aud": request.url.split("?")[0], "exp": int(time.time()) + 3600},
            jwt.Key.load(ACCESS_KEY, "HS256"),
        )
        request.headers["Authorization"] = f"Bearer {token}"
        return request
