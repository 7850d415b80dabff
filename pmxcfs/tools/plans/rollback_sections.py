"""Decides what a restore does with a file of sections, such as storage.cfg or jobs.cfg.

Each section starts from its newest good version, and gets the plain settings of the backup. A lost
section returns, and a newer one stays. A reference to a guest only goes back for the same guest.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import NamedTuple

from pmxcfs.pve import references, storages
from pmxcfs.pve.files import REPLICATION, STORAGES, kind_of
from pmxcfs.pve.guest_settings import is_listed
from pmxcfs.pve.section_damage import intact_sections, unparsable_sections
from pmxcfs.pve.sections import Section, by_name, changed_settings, joined, sections_of
from pmxcfs.tools.output import printable
from pmxcfs.tools.plans.decisions import Decision, Entry, Kind, Reason, Subject
from pmxcfs.tools.plans.evidence import Version, Writer
from pmxcfs.tools.plans.plan import Outcome

Sections = Mapping[bytes, Section]


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What the other files need of the entries of one file.

    Attributes:
        same_guests: the guests that exist afterwards, and are the same as in the backup.
        guests: all guests that exist afterwards.
        used_storages: the storages that those guests need.
        has_volumes: whether a storage, as it is defined now, has the volumes of its guests. None
            if that is unknown.
        returning_job: adapts a lost replication job to its guest.
        left_out: the subjects that must not change, because that would do harm.
    """

    same_guests: AbstractSet[int]
    guests: AbstractSet[int]
    used_storages: AbstractSet[bytes]
    has_volumes: Callable[[bytes], bool | None]
    returning_job: Callable[[Section], Section]
    left_out: AbstractSet[Subject]


class _Result(NamedTuple):
    section: Section | None
    decisions: Sequence[Decision] = ()


def restore_sections(
    path: bytes, versions: Sequence[Version], in_backup: bytes, around: Surroundings
) -> Outcome:
    """Return a file's restored content. The last of its ``versions`` is the present one."""
    current = versions[-1].text
    old = intact_sections(in_backup, in_backup)
    present = intact_sections(current, _last_whole(versions[:-1]) or in_backup)
    newest = _newest_sections(path, versions, present, old, around)
    unparsable = unparsable_sections(current, in_backup)
    # Without a history, such a part may be all that is left of a newer section.
    unknown = [] if versions[:-1] else [x for x in unparsable if _is_unknown(x, old)]
    decisions = [*_lost_text(path, versions, unparsable, unknown)]
    sections = {}
    for name in _in_order(newest, old, present):
        if Entry(path, name) in around.left_out:
            result = _Result(present.get(name))
        else:
            result = _restore_section(path, newest.get(name), old.get(name), around)
        decisions += result.decisions
        if result.section:
            sections[name] = result.section
    if not versions[:-1] and in_backup.endswith(b"\n") and not current.endswith(b"\n") and present:
        decisions += _cut_section(Entry(path, [*present][-1]), decisions)
    if unknown:
        parts = [*sections.values(), *(each._replace(is_well_formed=True) for each in unknown)]
        return Outcome(joined(parts), decisions)
    return Outcome(_text_with(sections, current, in_backup), decisions)


def _restore_section(
    path: bytes, newest: Section | None, old: Section | None, around: Surroundings
) -> _Result:
    if newest is None:
        assert old is not None
        return _returning(path, old, around)
    entry = Entry(path, newest.name)
    if old is None and path == STORAGES and (lost := storages.missing_keys(newest)):
        return _Result(newest, [Kind.IMPOSSIBLE.of(entry, Reason.STILL_DAMAGED, lost)])
    if old is None:
        return _Result(newest, [Kind.KEPT.of(entry, Reason.NEWER_ENTRY)])
    guests = references.guests_named(path, newest) | references.guests_named(path, old)
    is_for_other_guests = guests and guests.isdisjoint(around.same_guests)
    if is_for_other_guests and not (newest.values("all") or old.values("all")):
        return _Result(newest, _references_that_stay(path, guests, newest, old))
    if newest.type != old.type:
        return _of_another_type(entry, newest, old, around)
    section, decisions = _with_plain_settings(entry, newest, old, around)
    section, more = _with_selection(entry, section, old, around)
    return _Result(section, [*decisions, *more])


def _returning(path: bytes, old: Section, around: Surroundings) -> _Result:
    """A lost section returns without the guests that are gone, or are other guests now."""
    kind = kind_of(path)
    guests = references.guests_named(path, old)
    others = guests - around.same_guests
    decisions = _references_that_stay(path, others, None, old)
    if others and others == guests and not old.values("all"):
        # The job may have covered other guests until it was lost.
        failure = Kind.IMPOSSIBLE.of(Entry(path, old.name), Reason.JOB_LEFT_OUT)
        return _Result(None, [failure] if kind.selection else decisions)
    section = old
    for key in kind.guests.split():
        section = _with_guests(section, key, _items_of(old, key, around.same_guests))
    if path == REPLICATION:
        section = around.returning_job(section)
        decisions += _disabled_job(section, old)
    return _Result(section, decisions)


def _of_another_type(entry: Entry, newest: Section, old: Section, around: Surroundings) -> _Result:
    if not changed_settings(newest, old) and newest.type not in storages.LOCATION:
        return _Result(old)  # only its type is mistyped
    is_in_use = entry.path == STORAGES and around.has_volumes(entry.name)
    if entry.path == STORAGES and not is_in_use:
        return _Result(newest, [Kind.IMPOSSIBLE.of(entry, Reason.LOCATION_DIFFERS, ["type"])])
    return _Result(newest, [Kind.KEPT.of(entry, Reason.NOT_PLAIN, ["type"])])


def _with_plain_settings(
    entry: Entry, newest: Section, old: Section, around: Surroundings
) -> tuple[Section, list[Decision]]:
    kind = kind_of(entry.path)
    newest = _without_mistyped_keys(newest, old)
    keys = [key for key in changed_settings(newest, old) if not is_listed(key, kind.selection)]
    going_back = [key for key in keys if is_listed(key, kind.plain)]
    decisions: list[Decision] = []
    if entry.path == STORAGES and newest.type not in storages.LOCATION:  # a third party's plugin
        going_back = []
    elif entry.path == STORAGES:
        location, decisions = _location(entry, newest, keys, around)
        going_back += location
    elif entry.path == REPLICATION:
        keys = [key for key in keys if not is_listed(key, kind.nodes)]  # they follow the guest
        if references.is_disabled(newest):  # it could overwrite the newer copy
            going_back = [key for key in going_back if key != "disable"]
            keys = [key for key in keys if key != "disable"]
            decisions += _disabled_job(newest, old)
    secrets = [key for key in keys if is_listed(key, kind.secrets)]
    going_back += (key for key in secrets if not newest.values(key) and not decisions)
    section = newest
    for key in going_back:
        section = section.with_values(key, old.values(key))
    explained = {*going_back, *(key for each in decisions for key in each.details)}
    if staying := [key for key in secrets if key not in explained]:
        decisions.append(Kind.KEPT.of(entry, Reason.CREDENTIALS_STAY, staying))
    if staying := [key for key in keys if key not in explained and key not in secrets]:
        names = [printable(key.encode(errors="surrogateescape")) for key in staying]
        decisions.append(Kind.KEPT.of(entry, Reason.NOT_PLAIN, names))
    return section, decisions


def _location(
    entry: Entry, newest: Section, keys: Sequence[str], around: Surroundings
) -> tuple[list[str], list[Decision]]:
    """Return the keys of a storage's location that go back. The old one may have outdated data."""
    lost = [key for key in keys if is_listed(key, storages.REQUIRED) and not newest.values(key)]
    location = storages.LOCATION[newest.type]
    changed = [key for key in keys if is_listed(key, location) and key not in lost]
    if not changed:
        return lost, []
    match around.has_volumes(entry.name):
        case True:
            return lost, [Kind.KEPT.of(entry, Reason.NOT_PLAIN, changed)]
        case False:
            return [*lost, *changed], []
        case _:
            return lost, [Kind.IMPOSSIBLE.of(entry, Reason.LOCATION_DIFFERS, changed)]


def _without_mistyped_keys(newest: Section, old: Section) -> Section:
    """Rename a key that neither the table nor the backup knows, if it has a lost key's value."""
    lost = [key for key in old.keys if key not in newest.keys]
    for key in [each for each in newest.keys if each not in old.keys]:
        values = newest.values(key)
        originals = [each for each in lost if old.values(each) == values and len(values[0]) > 1]
        if originals and newest.keys.index(key) == old.keys.index(originals[0]):
            newest = newest.with_values(key, []).with_values(originals[0], values)
    return newest


def _with_selection(
    entry: Entry, newest: Section, old: Section, around: Surroundings
) -> tuple[Section, list[Decision]]:
    """Restore which guests a job or a rule is for. No other guest may be gained or lost."""
    kind = kind_of(entry.path)
    lists = [key for key in kind.selection.split() if is_listed(key, kind.guests)]
    modes = [key for key in kind.selection.split() if key not in lists]
    others = around.guests - around.same_guests
    if others and _mode_of(newest, modes) not in (_mode_of(old, modes), None):
        return newest, [Kind.KEPT.of(entry, Reason.SELECTION_STAYS)]
    section = newest
    for key in modes:
        section = section.with_values(key, old.values(key))
    for key in lists:
        staying = [each for each in newest.items(key) if _vmid_in(each) not in around.same_guests]
        staying = [each for each in staying if _vmid_in(each) is not None]
        section = _with_guests(section, key, [*_items_of(old, key, around.same_guests), *staying])
    if _mode_of(section, modes) is None and _mode_of(newest, modes) is not None:
        return newest, [Kind.KEPT.of(entry, Reason.SELECTION_STAYS)]
    left = references.guests_named(entry.path, old) - references.guests_named(entry.path, section)
    return section, _references_that_stay(entry.path, left, None, old)


def _mode_of(section: Section, modes: Sequence[str]) -> list[list[bytes]] | None:
    """Return how a job selects guests, such as by ``all`` or a pool; None if it selects none."""
    mode = [section.values(key) for key in modes]
    return mode if any(mode) or section.items("vmid") or section.items("resources") else None


def _items_of(section: Section, key: str, guests: AbstractSet[int]) -> list[bytes]:
    return [each for each in section.items(key) if _vmid_in(each) in guests]


def _with_guests(section: Section, key: str, items: Sequence[bytes]) -> Section:
    if sorted(items) == sorted(section.items(key)):
        return section
    return section.with_values(key, [b",".join(items)] if items else [])


def _vmid_in(item: bytes) -> int | None:
    found = re.fullmatch(rb"(?:\w+:)?(\d{1,10})", item)
    return int(found[1]) if found else None


def _references_that_stay(
    path: bytes, guests: AbstractSet[int], newest: Section | None, old: Section
) -> list[Decision]:
    if newest and newest.type == old.type and not changed_settings(newest, old):
        return []
    name = printable(path)
    return [Kind.KEPT.of(vmid, Reason.REFERENCE_STAYS, path=name) for vmid in sorted(guests)]


def _disabled_job(job: Section, old: Section) -> list[Decision]:
    if references.is_disabled(old) or not references.is_disabled(job):
        return []
    guest = printable(job.name.partition(b"-")[0])
    return [Kind.KEPT.of(printable(job.name), Reason.REPLICATION_DISABLED, guest=guest)]


# The newest good version of each section


def _newest_sections(
    path: bytes, versions: Sequence[Version], present: Sections, old: Sections, around: Surroundings
) -> dict[bytes, Section]:
    """Add to the present sections the last version of those that were lost by accident."""
    newest = dict(present)
    later = versions[-1]
    for version in reversed(versions[:-1]):
        is_cut = later.writer is not Writer.PROXMOX and is_truncated(later, version.text)
        for name, section in intact_sections(version.text, version.text).items():
            guests = references.guests_named(path, section)
            is_needed = path == STORAGES and name in around.used_storages
            is_lost = is_cut or is_needed or later.writer is Writer.HAND
            is_known = name in old and guests <= around.same_guests
            is_orphaned = kind_of(path).guests == "id" and not guests <= around.guests
            if name in newest:
                if is_cut and section.text.startswith(newest[name].text.rstrip()):
                    newest[name] = section
                elif later.writer is Writer.HAND and name not in old:
                    newest[name] = _without_typos(path, newest[name], section, around)
            elif (is_known and not _is_removed(later, guests)) or (is_lost and not is_orphaned):
                newest[name] = section
        later = version
    if path == STORAGES:
        newest = _without_mistyped_names(newest, old, around)
    return newest


def _without_typos(path: bytes, edited: Section, before: Section, around: Surroundings) -> Section:
    """Repair a section that is newer than the backup from its version before an edit."""
    edited = _without_mistyped_keys(edited, before)
    if path != STORAGES or storages.is_same_location(edited, before):
        return edited
    is_broken = storages.missing_keys(edited) or around.has_volumes(edited.name) is False
    return before if is_broken else edited


def _is_removed(later: Version, guests: AbstractSet[int]) -> bool:
    """Whether Proxmox VE has removed a guest's entry. It then returns as a lost one does."""
    return bool(guests) and later.writer is Writer.PROXMOX


def is_truncated(version: Version, previous: bytes) -> bool:
    """Whether a version is only the beginning of the previous one, and not by a removed entry."""
    text = version.text
    if text == previous or not previous.startswith(text):
        return False
    return version.writer is Writer.HAND or not text.endswith(b"\n")


def _without_mistyped_names(
    newest: Sections, old: Sections, around: Surroundings
) -> dict[bytes, Section]:
    """Drop an unused storage that has taken the place of one which guests still need."""
    lost = [old[name] for name in old.keys() & around.used_storages if name not in newest]
    return {
        name: section
        for name, section in newest.items()
        if name in old
        or name in around.used_storages
        or not any(storages.is_same_location(section, each) for each in lost)
    }


def _last_whole(versions: Sequence[Version]) -> bytes:
    return next((each.text for each in reversed(versions) if each.text.endswith(b"\n")), b"")


def _is_unknown(unparsable: Section, old: Sections) -> bool:
    """Whether a broken section has settings, and its header names no section of the backup."""
    header = unparsable.text.lstrip().partition(b"\n")[0]
    return bool(unparsable.keys) and old.keys().isdisjoint(re.findall(rb"[\w.-]+", header))


def _cut_section(last: Entry, decisions: Sequence[Decision]) -> list[Decision]:
    """Report the section in which a file is cut off, unless the backup has replaced all of it."""
    reasons = {each.reason for each in decisions if each.subject == last}
    is_kept = not reasons.isdisjoint((Reason.NEWER_ENTRY, Reason.NOT_PLAIN))
    return [Kind.IMPOSSIBLE.of(last, Reason.STILL_DAMAGED)] if is_kept else []


def _lost_text(
    path: bytes, versions: Sequence[Version], unparsable: list[Section], unknown: list[Section]
) -> Iterator[Decision]:
    """Report the present text that belongs to no section, and what may be lost with it."""
    if len(unparsable) > len(unknown):
        yield Kind.EFFECT.of(path, Reason.UNPARSABLE_TEXT)
    if unknown:
        yield Kind.IMPOSSIBLE.of(path, Reason.STILL_DAMAGED)
    if not versions[:-1] and (unparsable or not versions[-1].text.endswith(b"\n")):
        yield Kind.UNCHECKED.of(path, Reason.NEWER_ENTRIES_UNKNOWN)


def _in_order(newest: Sections, old: Sections, present: Sections) -> list[bytes]:
    """Keep the present order, which decides between HA rules, unless sections return."""
    names = [*newest] if newest.keys() == present.keys() >= old.keys() else [*old, *newest]
    return [*dict.fromkeys(names)]


def _text_with(sections: Sections, current: bytes, in_backup: bytes) -> bytes:
    """Return the file. If it means the same as the present one or the backup, it is that file."""
    text = joined(sections.values())
    for candidate in (current, in_backup):
        found = sections_of(candidate)
        is_sound = all(each.is_well_formed and (each.name or not each.keys) for each in found)
        if is_sound and _are_equal(by_name(candidate), sections):
            return candidate
    if not sections and not intact_sections(in_backup, in_backup):
        return in_backup  # it has no sections, so there is nothing to judge
    return text


def _are_equal(one: Sections, other: Sections) -> bool:
    return one.keys() == other.keys() and not any(
        one[name].type != other[name].type or changed_settings(one[name], other[name])
        for name in one
    )
