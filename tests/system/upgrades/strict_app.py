"""An app with a model that forbids other members, for any release of the SDK."""

import pydantic

from holdfast import Context, Service, serve

users = Service("users")


class Patch(pydantic.BaseModel, extra="forbid"):
    email: str | None = None
    is_active: bool = True


@users.handler
async def set_fields(ctx: Context, patch: Patch) -> list[str]:
    return list(patch.model_dump(exclude_unset=True))


if __name__ == "__main__":
    serve([users])
