"""Finds and deletes the rows of a key: its state, its invocations, the calls that they have made, and its events.

No index leads from a key or a caller to its invocations, as every call would pay for it, so each search scans all
partitions. The first finds the calls that have recorded their owner, and further ones follow the others. The deepest
level is purged first, so that a request that is repeated finds what is left. `extent` decides what is the key's.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_cluster.admin.erasure.extent import ELSEWHERE, Extent, batch_place
from holdfast_cluster.admin.erasure.found import Found, Search, owner_of
from holdfast_cluster.admin.erasure.steps import DeleteState, Purge, Survey, run_step
from holdfast_cluster.admin.erasure.survey import Findings, Position, Subject
from holdfast_cluster.core.routing.admin_error import Refused
from holdfast_cluster.core.routing.router import Router
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES

INVOCATIONS_MAX = 200_000
"""Their descriptions are held in memory, and a search carries their ids."""
PURGED_AT_ONCE = 100
STAYING_DEPTH_MAX = 10
"""How far the calls of what stays are followed. Each step scans all invocations, and a chain may have no end."""
_CALLER = "callers of the key"
_EARLIER = "invocations that an earlier erasure has reported"
_IN_USE = "the key was used during its erasure, and is only partly erased; stop its callers, and repeat this"


async def find_extent(router: Router, service: str, key: str) -> Extent:
    """Raises AdminError."""
    extent, followed = await _first_search(router, service, key), set[bytes]()
    await _follow_calls(router, extent, followed)
    while True:
        findings = await _survey(router, extent.subject(), deletes=False)
        extent.topics |= findings.events
        extent.decide()
        if not await _follow_calls(router, extent, followed):
            break
    extent.surveyed = findings.places
    await _find_related(router, extent, findings.reached)
    await _follow_staying(router, extent)
    return extent


async def _first_search(router: Router, service: str, key: str) -> Extent:
    extent = Extent(service, key)
    extent.add(await _search(router, Search(service, key, with_subscribers=True), extent))
    extent.decide()
    return extent


async def _follow_calls(router: Router, extent: Extent, followed: set[bytes]) -> bool:
    """Add the calls and batches of the invocations that are not ``followed`` yet. Return whether there were any."""
    count = len(followed)
    while new := [each for each in extent.invocations if each.id not in followed]:
        followed.update(each.id for each in new)
        subscribers = (each for each in new if each.trigger and not each.callers_owner and not extent.is_own(each))
        search = Search(
            extent.service,
            extent.key,
            parents=frozenset(each.id for each in new),
            ids=frozenset(each.batch for each in new if each.batch),
            owners=frozenset(each.id[:PARTITION_KEY_BYTES] for each in subscribers),
            is_repeated=True,
        )
        extent.add(await _search(router, search, extent))
        _check_count(len(extent.found))
        extent.decide()
    return len(followed) > count


async def _find_related(router: Router, extent: Extent, reached: set[bytes]) -> None:
    """Describe the invocations that still exist among callers, their callers, and the recipients of values."""
    invocations = extent.invocations
    seen = {*(each.id for each in invocations), *extent.kept}
    callers = {each.caller for each in invocations if each.caller and each.batch != each.id}
    wanted = dict.fromkeys(extent.earlier_ids, _EARLIER)
    wanted |= dict.fromkeys(reached, "handlers that have received an event of the key")
    for each in invocations:
        wanted |= dict.fromkeys(each.recipients, "handlers that were sent a signal or an answer")
    while wanted := {id: text for id, text in (wanted | dict.fromkeys(callers, _CALLER)).items() if id not in seen}:
        seen.update(wanted)
        search, callers = Search(extent.service, extent.key, ids=frozenset(wanted), is_repeated=True), set()
        for each in await _search(router, search, extent):
            if (text := wanted.get(each.id) or wanted.get(each.original)) is not None and each.id not in extent.kept:
                place = batch_place(each) if text == _EARLIER and each.batch == each.id else text
                extent.related[each.id] = place if extent.is_near(each) else ELSEWHERE
                extent.staying[each.id] = each
                if text == _CALLER and each.caller and extent.is_near(each):
                    callers.add(each.caller)
        _check_count(len(seen))


async def _follow_staying(router: Router, extent: Extent) -> None:
    """Find what was started by the kept invocations, and by those that are gone but known to have had the values."""
    invocations = extent.invocations
    erased = {each.id for each in invocations}
    sources = {id for id in extent.kept if extent.is_near(extent.found[id])} | extent.earlier_callers
    sources = (sources | {each.batch for each in invocations if each.batch}) - erased
    for _ in range(STAYING_DEPTH_MAX):
        if not sources:
            break
        extent.followed |= sources
        ids, reached = frozenset(sources), set[bytes]()
        search = Search(extent.service, extent.key, parents=ids, ids=ids, is_repeated=True)
        for each in await _search(router, search, extent):
            origins = ids & {each.caller, each.original}
            if each.id in erased or not (origins or each.id in ids):
                continue
            extent.staying[each.id] = each
            extent.passed_on += [(origin, each.id) for origin in origins]
            if not extent.is_near(each):
                continue
            reached.add(each.id)
            if each.id in ids and each.batch not in (b"", each.id):
                extent.passed_on.append((each.id, each.batch))
                reached.add(each.batch)
        sources = reached - extent.followed - erased
        _check_count(len(extent.staying))
    extent.unfollowed = sources


async def _search(router: Router, search: Search, extent: Extent) -> list[Found]:
    """Return the invocations that all partitions find, and note all else that they report in ``extent``."""
    found: list[Found] = []
    for partition in range(router.partitions):
        start: bytes | None = b""
        while start is not None:
            page = await run_step(router, partition, replace(search, start=start))
            found += page.found
            _check_count(len(found))
            extent.has_state |= page.has_state
            extent.schedules.update(page.schedules)
            if (earlier := page.earlier) is not None:
                extent.earlier_ids.update(earlier.left_ids)
                extent.earlier_callers.update(earlier.left_callers)
                extent.earlier_erasure = earlier.id if earlier.has_left_others else ""
            start = page.next or None
    return found


async def _survey(router: Router, subject: Subject, *, deletes: bool) -> Findings:
    findings = Findings()
    for partition in range(router.partitions):
        position: Position | None = Position()
        while position is not None:
            page = await run_step(router, partition, Survey(subject, position, deletes))
            if page.is_busy:
                raise Refused(_IN_USE)
            findings.events |= page.findings.events
            findings.reached |= page.findings.reached
            findings.places += page.findings.places
            position = page.position
    return findings


def _check_count(invocations: int) -> None:
    if invocations > INVOCATIONS_MAX:
        raise Refused(f"the key has over {INVOCATIONS_MAX:,} invocations and calls; erase it when some have expired")


async def delete(router: Router, extent: Extent) -> None:
    """Delete what was found, and check that nothing was added meanwhile. Raises AdminError."""
    for level in reversed(extent.levels):
        for partition in range(router.partitions):
            here = [each for each in level if router.partition_of(each.id) == partition]
            for start in range(0, len(here), PURGED_AT_ONCE):
                some = here[start : start + PURGED_AT_ONCE]
                step = Purge([each.id for each in some], [each.incarnation for each in some])
                if (await run_step(router, partition, step)).is_busy:
                    raise Refused(_IN_USE)
    home = router.partition_of(owner_of(extent.service, extent.key))
    if (await run_step(router, home, DeleteState(extent.service, extent.key))).is_busy:
        raise Refused(_IN_USE)
    await _survey(router, extent.subject(), deletes=True)  # After the purges, which give promises their terms.
    left = await _first_search(router, extent.service, extent.key)
    if left.levels or left.has_state:
        raise Refused(_IN_USE)
