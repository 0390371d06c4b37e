"""A handler for the requests that a node or a command sends with `urllib`."""

from __future__ import annotations

import urllib.request
from typing import Any


class NoRedirects(urllib.request.HTTPRedirectHandler):
    """Refuses redirects, because the request may hold a token that must not reach another host."""

    def redirect_request(self, *_: Any) -> None:
        return None
