"""Index a page once its author has stopped typing for five seconds, and at least once a minute."""

from holdfast import Context, Service

search = Service("search")
indexed: list[tuple[str, str]] = []  # stands in for the search engine


@search.handler(debounce="5s", max_wait="1m", per="{input.page}")
async def index(ctx: Context, page: str, text: str) -> None:
    await ctx.run(indexed.append, (page, text))
