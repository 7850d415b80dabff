"""Recognises a guest's file that is truncated or unparsable, and repairs it from an older version.

The repair keeps every intact line. It cannot know whether the lines that it takes from the older
version still describe the storage, so the caller has to verify the result.
"""

import re
from collections.abc import Collection
from difflib import SequenceMatcher
from typing import Final

from pmxcfs.pve.guest_config import (
    BLANK,
    INVALID,
    Block,
    Line,
    blocks_of,
    line_of,
    lines_in,
    text_of,
    volumes_in,
)
from pmxcfs.pve.guest_settings import is_known, is_plain

SIMILARITY_MIN: Final = 0.6
"""How much a damaged line must resemble a line of the older version to count as that line."""

KEY_SIMILARITY_MIN: Final = 0.8

LINE_BYTES_MAX: Final = 500
SECTION_LINES_MAX: Final = 500
"""These bound the time for comparing lines. A damaged file with a longer section is not repaired
line by line, but replaced as a whole."""

_EARLY_IDENTITY: Final = {"arch", "meta"}
_IDENTITY: Final = {*_EARLY_IDENTITY, "rootfs", "smbios1"}
"""A guest keeps these keys for its whole life. Proxmox VE writes the early ones before the rest."""


def is_damaged(text: bytes, older: bytes) -> bool:
    """Whether a file has lost its end, or has lines that Proxmox VE would drop."""
    is_merged = has_merged_sections(text) and not has_merged_sections(older)
    return is_merged or is_incomplete(text, older) or bool(damaged_lines(text, older))


def is_incomplete(text: bytes, older: bytes) -> bool:
    """Whether a file is empty, truncated or overwritten, judging by an older version of it."""
    if text == older:
        return False
    blocks = blocks_of(text)
    old_blocks = blocks_of(older)
    main = blocks[0]
    if main.value("lock") in ("clone", "create", "destroyed"):  # a task's placeholder
        return False
    if not main.settings and not any(line.is_disk for line in main.lines):
        return True
    if _lacks_last_newline(text, older):
        return True
    keys = {line.key for line in main.lines}
    if _IDENTITY & (old_blocks[0].settings.keys() - keys):
        return True
    if lost_parents(text) - lost_parents(older) or _lacks_its_end(blocks, old_blocks):
        return True
    return any(_is_cut_snapshot(blocks[-1], old) for old in old_blocks)


def has_lost_lines(text: bytes, older: bytes) -> bool:
    """Whether a file is incomplete by more than its last newline."""
    return is_incomplete(text.removesuffix(b"\n") + b"\n", older)


def has_merged_sections(text: bytes) -> bool:
    """Whether a snapshot's lines have become part of the section above, as its header is lost."""
    main, *others = (len(block.settings.get("snaptime", [])) for block in blocks_of(text))
    return main > 0 or any(count > 1 for count in others)


def lost_parents(text: bytes) -> set[str]:
    """Return the snapshots that a file names as a parent, but does not contain."""
    blocks = blocks_of(text)
    return {block.value("parent") for block in blocks} - {block.name for block in blocks}


def damaged_lines(text: bytes, older: bytes) -> list[Line]:
    """Return the lines that are unparsable or have a mistyped key, unless ``older`` has them."""
    old_blocks = {block.name: block for block in blocks_of(older)}
    familiar = {line.text for line in lines_in(old_blocks.values())}
    return [
        line
        for block in blocks_of(text)
        for line in block.lines
        if line.text not in familiar
        and (not line.is_valid or _before_typo(line, block, old_blocks.get(block.name)))
    ]


def repaired(text: bytes, older: bytes, volumes: Collection[str] = ()) -> bytes:
    """Return a file without its damage. A broken line stays if it is the only record of something.

    ``volumes`` are the guest's volumes according to its storages.
    """
    damaged = {line.text for line in damaged_lines(text, older)}
    if damaged and any(len(block.lines) > SECTION_LINES_MAX for block in blocks_of(text)):
        return older
    old_blocks = blocks_of(older)
    known = {*volumes, *(each for line in lines_in(old_blocks) for each in line.volumes)}
    whole = _with_headers_repaired(_without_cut_line(text, older), damaged, old_blocks)
    whole = _with_lost_headers(whole, old_blocks)
    by_name = {block.name: block for block in old_blocks}
    blocks = [
        _with_lines_repaired(block, damaged, by_name.get(block.name), known)
        for block in blocks_of(whole)
    ]
    result = text_of(blocks)
    if not _lacks_last_newline(text, older) and not is_incomplete(result, older):
        return result
    if older.startswith(result) or not blocks[0].settings:
        return older
    return text_of(_completed(blocks, old_blocks)).rstrip(b"\n") + b"\n"


def _lacks_last_newline(text: bytes, older: bytes) -> bool:
    """Proxmox VE ends each file with a newline, but a file that was written by hand may lack it."""
    is_of_proxmox = older.endswith(b"\n") or _EARLY_IDENTITY & blocks_of(text)[0].settings.keys()
    return bool(is_of_proxmox) and not text.endswith(b"\n")


def _lacks_its_end(blocks: list[Block], old_blocks: list[Block]) -> bool:
    """Whether the last section lacks a key that Proxmox VE would have written near its end."""
    main, last = blocks[0], blocks[-1]
    if any(last.settings == old.settings for old in old_blocks if old.name == last.name):
        return False
    if last.is_snapshot:  # a copy of the main section
        expected = {"snaptime", *(main.settings.keys() & {"swap", "unprivileged", "vmgenid"})}
    elif last is main:
        expected = old_blocks[0].settings.keys() & {"vmgenid"}
        expected |= {"smbios1"} if "creation-qemu" in main.value("meta") else set()
        expected |= {"vmstate"} if main.value("lock") == "suspended" else set()
    else:
        return not last.settings
    return any(key > max(last.settings, default="") for key in expected)


def _is_cut_snapshot(block: Block, old: Block) -> bool:
    if not block.is_snapshot or block.name != old.name:
        return False
    lines, old_lines = ([x for x in each.lines if x.key != BLANK] for each in (block, old))
    return len(lines) < len(old_lines) and lines == old_lines[: len(lines)]


def _before_typo(line: Line, block: Block, old: Block | None) -> Line | None:
    """Return a line with the lost key of the older version that its unknown key stands for."""
    if old is None or line.key in (BLANK, INVALID) or is_known(line):
        return None
    if len(block.lines) > SECTION_LINES_MAX or line.key in old.settings:
        return None
    previous, following = _neighbours(line, block)
    # Proxmox VE sorts the keys, also those of a version that we do not know.
    is_out_of_order = line.key < previous or "" < following < line.key
    for lost in _lost_lines(block, old):
        # Many settings have the value 0 or 1, so that alone shows no relation.
        has_its_value = lost.value == line.value and len(line.value) > 1
        has_similar_key = SequenceMatcher(None, line.key, lost.key).ratio() >= KEY_SIMILARITY_MIN
        has_its_place = _neighbours(lost, old) == (previous, following)
        if has_its_value or (has_its_place and (is_out_of_order or has_similar_key)):
            return line_of(lost.key.encode() + line.text[len(line.key) :])
    return None


def _neighbours(line: Line, block: Block) -> tuple[str, str]:
    """Return the keys before and after a line's key."""
    keys = ["", *(key for key in block.settings if key != "description"), ""]
    place = keys.index(line.key)
    return keys[place - 1], keys[place + 1]


def _lost_lines(block: Block, old: Block) -> list[Line]:
    present = block.settings
    lost = old.settings.keys() - present.keys() - {"description"}
    return [line for line in old.lines if line.key in lost and line.is_valid]


def _similarity(one: Line, other: Line) -> float:
    first, second = (line.text.strip()[:LINE_BYTES_MAX] for line in (one, other))
    return SequenceMatcher(None, first, second).ratio()


def _without_cut_line(text: bytes, older: bytes) -> bytes:
    """Drop a last line that may lack its end. An editor may only have left out the newline."""
    whole_lines, newline, last = text.rpartition(b"\n")
    is_cut = any(line.startswith(last) for line in older.split(b"\n")) or has_lost_lines(
        text, older
    )
    return whole_lines + newline if is_cut else text


def _with_headers_repaired(text: bytes, damaged: set[bytes], old_blocks: list[Block]) -> bytes:
    """Without its header, a snapshot's settings would override those of the section above."""
    present = {block.name for block in blocks_of(text)}
    for old in old_blocks:
        for line in damaged:
            if old.name not in present and line.strip(b"[] \t\n") == old.name.encode():
                text = text.replace(b"\n" + line, b"\n" + old.header, 1)
    return text


def _with_lost_headers(text: bytes, old_blocks: list[Block]) -> bytes:
    """Give a deleted header back to the lines that follow an empty line, and have its time."""
    present = {block.name for block in blocks_of(text)}
    paragraphs = text.split(b"\n\n")
    for old in old_blocks:
        if old.name in present or "snaptime" not in old.settings:
            continue
        for at, paragraph in enumerate(paragraphs[1:], 1):
            if blocks_of(paragraph)[0].value("snaptime") == old.value("snaptime"):
                paragraphs[at] = old.header + paragraph
    return b"\n\n".join(paragraphs)


def _with_lines_repaired(
    block: Block, damaged: set[bytes], old: Block | None, volumes: set[str]
) -> Block:
    # Volume IDs come first, since this keeps the options that a disk has now.
    lines = [_with_volume_id(x, volumes) if x.text in damaged else x for x in block.lines]
    block = block._replace(lines=tuple(lines))
    if old and "snaptime" in block.settings and block.value("snaptime") != old.value("snaptime"):
        old = None  # another snapshot of the same name
    for line in [each for each in block.lines if each.text in damaged]:
        original = _before_typo(line, block, old) or _most_similar(line, block, old)
        if original:
            lines = [original if each is line else each for each in block.lines]
        elif _is_only_record(line, block):
            continue
        else:
            lines = [each for each in block.lines if each is not line]
        block = block._replace(lines=tuple(lines))
    return block


def _is_only_record(line: Line, block: Block) -> bool:
    """Whether a broken line is what is left of a setting that its section lacks otherwise.

    A plain setting of the main section needs no record: without it, the backup's value applies.
    """
    was_setting = is_known(line_of(f"{line.name}: 0".encode())) and line.name not in block.settings
    return was_setting and bool(block.name or not is_plain(line.name))


def _with_volume_id(line: Line, volumes: set[str]) -> Line:
    """Repair a volume ID in which only the colon is damaged."""
    if not line.is_disk:
        return line
    for volume in sorted(volumes):
        storage, _, name = volume.partition(":")
        if re.fullmatch(f"{re.escape(storage)}.{{0,3}}{re.escape(name)}", line.source):
            return line_of(line.text.replace(line.source.encode(), volume.encode(), 1))
    return line


def _most_similar(line: Line, block: Block, old: Block | None) -> Line | None:
    if old is None:
        return None
    in_use = volumes_in([block._replace(lines=tuple(x for x in block.lines if x is not line))])
    candidates = [
        each
        for each in _lost_lines(block, old)
        if line.key in (each.key, INVALID)
        and not in_use & volumes_in([block._replace(lines=(each,))])
        and (_similarity(line, each) >= SIMILARITY_MIN or not (line.is_disk or line.key == INVALID))
    ]
    return max(candidates, key=lambda each: _similarity(line, each), default=None)


def _completed(blocks: list[Block], old_blocks: list[Block]) -> list[Block]:
    """Add what the older version has behind the cut. What is missing before it was removed."""
    main, *others = blocks
    old_main = old_blocks[0]
    lost = old_main.settings.keys() - {line.key for line in main.lines}
    if others:
        returning = lost & _IDENTITY
    elif lost & {*_EARLY_IDENTITY, *[*old_main.settings][:1]} and not volumes_in([main]):
        # It has lost its beginning too, so it was overwritten.
        returning = lost
    else:
        returning = lost & (_IDENTITY | _keys_behind(main, old_main))
    main = _with_lines_of(main, old_main, returning)

    if not others:
        others = [x for x in old_blocks[1:] if not x.is_snapshot and _applies(x, main, old_main)]
    old_snapshots = {block.name: block for block in old_blocks if block.is_snapshot}
    if others and _is_cut_snapshot(others[-1], old_snapshots.get(others[-1].name, main)):
        others[-1] = old_snapshots[others[-1].name]
    last_snapshot = max((block.name for block in others if block.is_snapshot), default="")
    if main.value("parent") or last_snapshot:
        behind = [block for name, block in old_snapshots.items() if name > last_snapshot]
        others += behind
    return [_with_empty_line(block) for block in (main, *others)]


def _applies(section: Block, main: Block, old_main: Block) -> bool:
    """Whether an older section, such as the pending changes, still fits the main section."""
    keys = {*section.settings, *re.findall(r"[\w-]+", section.value("delete"))}
    return all(main.value(key) == old_main.value(key) for key in keys)


def _with_lines_of(block: Block, old: Block, keys: set[str]) -> Block:
    """Add an older section's keys. Raw LXC keys come last, and keep their order, which matters."""
    raw = [line for line in old.lines if line.key in keys and line.key.startswith("lxc.")]
    present_raw = [line for line in block.lines if line.key.startswith("lxc.")]
    others = (x for x in block.lines if x.key != BLANK and not x.key.startswith("lxc."))
    block = block._replace(lines=tuple(others))
    for key in sorted(keys - {line.key for line in raw}):
        block = block.with_setting(key, old.settings[key])
    was_cut_there = all(line in old.lines for line in present_raw)
    ordered = [*present_raw, *raw] if was_cut_there else [*raw, *present_raw]
    return block._replace(lines=(*block.lines, *ordered))


def _keys_behind(block: Block, old: Block) -> set[str]:
    """Proxmox VE sorts the keys, so those after the last one that is left were cut off."""
    last = max((key for key in block.settings if key != "description"), default="")
    return {key for key in old.settings if key > last or key.startswith("lxc.")}


def _with_empty_line(block: Block) -> Block:
    if block.lines and block.lines[-1].key == BLANK:
        return block
    return block._replace(lines=(*block.lines, line_of(b"\n")))
