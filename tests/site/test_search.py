"""The site's search finds symptoms, in a real browser under file:// and without a network."""

import json
import re
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually

from tests.support.browser import chromium_driver
from tests.support.polling import until

pytestmark = pytest.mark.needs("chromium")

WITHIN_S = 60

SYMPTOMS = [
    ("permission denied", "troubleshooting.html", "Permission denied"),
    ("/etc/pve read-only", "troubleshooting.html", "read-only"),
    ("cluster not ready - no quorum?", "troubleshooting.html", "no quorum"),
    ("transport endpoint is not connected", "troubleshooting.html", "Transport endpoint"),
    ("database disk image is malformed", "troubleshooting.html", "malformed"),
    ("got lock request timeout", "troubleshooting.html", "lock request timeout"),
    ("ipcc_send_rec[1] failed", "troubleshooting.html", "ipcc_send_rec"),
    ("rpool full", "troubleshooting.html", "rpool"),
    ("slow writes", "troubleshooting.html", "Slow writes"),
    ("node rebooted", "troubleshooting.html", "fenced"),
    ("deleted VM config", "troubleshooting.html", "deleted VM config"),
    ("corrupt config.db", "troubleshooting.html", "Corrupt config.db"),
    ("change IP address", "cluster.html", "another address"),
    ("remove a node", "cluster.html", "Remove a host"),
    ("Login failed", "troubleshooting.html", "Login failed"),
    ("can't lock file", "troubleshooting.html", "lock file"),
    ("cluster not ready - no quorum? (500)", "troubleshooting.html", "no quorum"),
    ("cron backup", "backup.html", "Back up"),
    ("SSD wear", "troubleshooting.html", "SSD"),
    ("transprot endpo", "troubleshooting.html", "Transport endpoint"),
    ("server died get its VMs onto another node", "recovery.html", "Dead node"),
    ("go back to the stock pmxcfs", "upgrade.html", "Roll back"),
    ("how much RAM does it use?", "install.html", "Memory usage"),
    ("memory usage", "install.html", "Memory usage"),
    ("get VM configs from old boot disk", "recovery.html", "Read its disk"),
    ("run the lab on a Mac", "lab-runtimes.html", "Mac"),
    ("largest number of nodes", "install.html", "How many nodes"),
    ("config.db is huge", "troubleshooting.html", "config.db is huge"),
    ("clock skew", "install.html", "clock skew"),
    ("disabling high availability", "recovery.html", "Stop HA"),
    ("how to get the node of a vm", "index.html", "which node"),
    ("location of lxc conf files", "index.html", "located"),
    ("last_man_standing", "cluster.html", "Quorum and votes"),
    ("default token timeout", "cluster.html", "token timeout"),
    ("nodes frequently go offline", "troubleshooting.html", "Nodes drop out"),
    ("audit trail", "changes.html", "who changed"),
    ("threat model", "security.html", "Security"),
    ("where to report a bug", "troubleshooting.html", "Report a bug"),
    ("seed fake vms", "lab.html", "Files and guests"),
    ("split brain", "merge.html", "Split brain"),
    ("PmxcfsDiskBehind", "reference/alerts.html", "PmxcfsDiskBehind"),
]
"""What a user pastes, and the page and words of the heading that the first result must have."""

QUERIES = Path(__file__).with_name("queries.tsv")
"""Symptoms in the words of public threads, the pages that answer them (model-labelled), and
the threads' addresses."""

VOCABULARY = Path(__file__).parents[2] / "packaging/site/vocabulary.js"

DIALOG = "[...document.body.children].find((each) => each.shadowRoot)?.shadowRoot"
RESULTS = f"[...{DIALOG}.querySelectorAll('[role=option]')]"


def wait_for(driver, expression):
    return until(
        lambda: driver.execute_script(f"return {expression}"), expression, within_s=WITHIN_S
    )


def open_search(driver, page):
    driver.get(page.as_uri())
    wait_for(driver, f"{DIALOG}?.querySelector('input')")
    driver.find_element("css selector", "label[for=__search].md-header__button").click()
    wait_for(driver, f"{DIALOG}.activeElement?.name == 'search'")


def search(driver, words, page, heading):
    """Paste words into the search, and wait until this section is the first result."""
    driver.execute_script(f"{DIALOG}.querySelector('input').select()")
    driver.execute_cdp_cmd("Input.insertText", {"text": words})

    def is_first():
        found = driver.execute_script(
            f"return {RESULTS}.map((a) => [a.href, a.querySelector('h2').textContent])"
        )
        assert found
        assert found[0][0].startswith(page.as_uri()), found
        assert heading in found[0][1], found

    eventually(is_first, within_s=WITHIN_S)


@pytest.fixture(scope="module")
def driver():
    with chromium_driver() as driver:
        driver.set_window_size(500, 500)  # the dialog blurs the page, which is slow without a GPU
        yield driver
        # A request to any host would have failed.
        assert [entry for entry in driver.get_log("browser") if entry["level"] == "SEVERE"] == []


@pytest.fixture(scope="module")
def front_page(driver, site):
    open_search(driver, site / "index.html")
    return driver


@pytest.mark.parametrize(("words", "page", "heading"), SYMPTOMS, ids=[row[0] for row in SYMPTOMS])
def test_a_symptom_leads_to_its_section(front_page, site, words, page, heading):
    search(front_page, words, site / page, heading)


def first_pages(driver, site, words):
    driver.execute_script(f"{DIALOG}.querySelector('input').select()")
    driver.execute_cdp_cmd("Input.insertText", {"text": "?"})
    wait_for(driver, f"!{RESULTS}.length")
    driver.execute_cdp_cmd("Input.insertText", {"text": words})
    links = wait_for(driver, f"{RESULTS}.slice(0, 3).map((a) => a.pathname)")
    return {str(Path(link).relative_to(site).with_suffix(".md")) for link in links}


def test_nine_of_ten_public_wordings_have_their_page_among_the_first_three(front_page, site):
    rows = [line.split("\t") for line in QUERIES.read_text().splitlines()]
    missed = [
        words
        for words, pages, _ in rows
        if first_pages(front_page, site, words).isdisjoint(pages.split())
    ]
    assert len(missed) <= len(rows) // 10, missed


def test_all_keywords_belong_to_a_section(site):
    sections = {
        item["location"] for item in json.loads((site / "search.json").read_text())["items"]
    }
    addresses = set(re.findall(r"^\S+\.html\S*", VOCABULARY.read_text(), re.M))
    assert addresses
    assert addresses - sections == set()


def test_a_result_opens_from_a_page_in_another_folder(driver, site):
    first_tab = driver.current_window_handle
    driver.switch_to.new_window()
    open_search(driver, site / "reference/pmxcfs.html")
    search(driver, "rpool full", site / "troubleshooting.html", "rpool")
    driver.execute_script(f"{RESULTS}[0].click()")
    assert "rpool" in wait_for(driver, "document.querySelector(':target')?.textContent")
    driver.switch_to.window(first_tab)
