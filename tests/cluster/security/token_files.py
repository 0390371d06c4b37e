"""Two tokens, their entries in a file of tokens, and the reason for which a token is refused."""

from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.tokens import (
    Refusal,
    digest,
    make_token,
)

ADA, BOB = make_token("ada"), make_token("bob")


def entry(token, role="admin", *more):
    return "\n".join([f"[{token.split('_')[1]}]", f'role = "{role}"', f'sha256 = "{digest(token)}"', *more, ""])


def refusal(tokens, token):
    verdict = tokens.admit(f"Bearer {token}", Permission.READ)
    return verdict if isinstance(verdict, Refusal) else None
