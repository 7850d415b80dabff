"""Merging independent settings gives the same result as making both changes with Proxmox."""

import json
import os
import subprocess

import pytest

from pmxcfs.core.three_way.results import ConflictReason
from pmxcfs.tools.system.check_facts import CheckFacts
from tests.support.scenes.merge import GUESTS, changes, merged, reasons, write

pytestmark = pytest.mark.needs("perl")

# For each file: its initial content, and the two changes as Perl code that edits the parsed $_.
CASES = {
    "storage.cfg": (
        "dir: nas\n\tpath /a\n\tcontent iso,backup\n\tnodes one,two\n",
        '$_->{ids}{nas}{bwlimit} = "default=100"; delete $_->{ids}{nas}{nodes}',
        "$_->{ids}{nas}{content}{images} = 1; $_->{ids}{nas}{disable} = 1",
    ),
    "jobs.cfg": (
        "vzdump: daily\n\tschedule 2:00\n\tall 1\n\tstorage nas\n",
        "$_->{ids}{daily}{vmid} = 100; delete $_->{ids}{daily}{all}",
        '$_->{ids}{daily}{schedule} = "3:00"; $_->{ids}{daily}{comment} = "a: b"',
    ),
    "user.cfg": (
        "user:ann@pve:1:0::::::\n",
        "$_->{users}{q(ann@pve)}{email} = q(ann@example.org)",
        '$_->{users}{q(ann@pve)}{enable} = 0; $_->{users}{q(ann@pve)}{comment} = "left: May"',
    ),
    "datacenter.cfg": (
        "keyboard: de\nlanguage: de\n",
        '$_->{keyboard} = "fr"; $_->{description} = "one\ntwo"',
        '$_->{language} = "it"; $_->{migration} = {type => "secure"}',
    ),
    "sdn/zones.cfg": (
        "simple: both\n\tmtu 1500\n",
        '$_->{ids}{ours} = {type => "simple"}; $_->{ids}{both}{mtu} = 9000',
        '$_->{ids}{theirs} = {type => "simple"}; $_->{ids}{both}{nodes} = {one => 1}',
    ),
    "sdn/vnets.cfg": ("", '$_->{ids}{net} = {type => "vnet", zone => "ours"}', ""),
}
PRELUDE = """
use JSON; use PVE::Storage; use PVE::Jobs; use PVE::AccessControl; use PVE::DataCenterConfig;
use PVE::Network::SDN::Zones; use PVE::Network::SDN::Vnets;
$SIG{__WARN__} = sub { die @_ };
sub methods {
    my $class = shift;
    [sub { $class->parse_config(@_) }, sub { $class->write_config(@_) }];
}
my %format = (
    "storage.cfg" => methods("PVE::Storage::Plugin"),
    "jobs.cfg" => methods("PVE::Job::Registry"),
    "sdn/zones.cfg" => methods("PVE::Network::SDN::Zones::Plugin"),
    "sdn/vnets.cfg" => methods("PVE::Network::SDN::VnetPlugin"),
    "user.cfg" => [map { PVE::AccessControl->can("${_}_user_config") } qw(parse write)],
    "datacenter.cfg" =>
        [map { PVE::DataCenterConfig->can("${_}_datacenter_config") } qw(parse write)],
);
sub parsed { my $parsed = $format{$_[0]}[0]->(@_); delete @$parsed{qw(digest order)}; $parsed }
sub edited {
    my ($path, $content, $code) = @_;
    local $_ = $format{$path}[0]->($path, $content);
    eval $code; die $@ if $@;
    $format{$path}[1]->($path, $_) // "";
}
$| = 1;
while (my $line = <STDIN>) {
    my ($name, @arguments) = decode_json($line)->@*;
    print encode_json([main->can($name)->(@arguments)]), "\\n";
}
"""


@pytest.fixture
def perl():
    command = ["perl", f"-I{os.environ['PVE_PERL_LIB']}", "-e", PRELUDE]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as each:

        def call(*words):
            print(json.dumps(words), file=each.stdin, flush=True)
            return json.loads(each.stdout.readline())[0]

        yield call


@pytest.fixture
def ask(monkeypatch):
    monkeypatch.setenv("PERL5LIB", os.environ["PVE_PERL_LIB"])
    return CheckFacts(["one", "two"])


def test_what_proxmox_rejects_is_not_merged(ask):
    def rules(*texts):
        return [write("ha/rules.cfg", "".join(texts))]

    together = "resource-affinity: together\n\taffinity positive\n\tresources vm:100,vm:101\n\n"
    on_one = "node-affinity: first\n\tnodes one\n\tresources vm:100\n\n"
    on_two = "node-affinity: second\n\tnodes two\n\tresources vm:101\n\n"
    before = [write("ha/resources.cfg", "vm: 100\n\nvm: 101\n\n"), *rules(together)]
    guests = [write(f"{GUESTS}/{x}.conf", f"memory: {y}\n") for x, y in ((102, "1x"), (103, 64))]
    plan = merged([*rules(together, on_one), *guests], rules(together, on_two), before, ask=ask)
    assert [change.path.decode() for change in plan.changes] == [f"{GUESTS}/103.conf"]
    assert reasons(plan) == dict.fromkeys(
        ["ha/rules.cfg", f"{GUESTS}/102.conf"], ConflictReason.UNSAFE_RESULT
    )


def test_proxmox_reads_the_merged_files_as_if_it_had_made_both_changes(perl, ask):
    before, there, here, expected = [], [], [], {}
    for path, (content, ours, theirs) in CASES.items():
        base = perl("edited", path, content, "")
        for side, code in ((before, ""), (there, ours), (here, theirs)):
            side.append(write(path, perl("edited", path, base, code)))
        expected[path] = perl("parsed", path, perl("edited", path, base, f"{ours}; {theirs}"))
    result = changes(merged(there, here, before, ask=ask))
    assert {path: perl("parsed", path, content) for path, content in result.items()} == expected
