"""Files with a marker in each kind of secret that Proxmox VE stores.

The kinds come from Proxmox's modules, which are named beside them, and not from our own rules. In
the texts, ``{s}`` is a secret and ``{n}`` an ordinary number. Both differ between generations.
"""

import re
from itertools import count

MARKER = re.compile(r"c0ffee\d{2}\w*")

_PEM = "-----BEGIN RSA PRIVATE KEY-----\n{s}\n-----END RSA PRIVATE KEY-----\n"
_KEYRING = "[client.admin]\n\tkey = {s}\n"
_VM = (
    "#root password%3A {s}\n"
    "args: -cpu host -spice port=1,password={s} -object secret,id=a,data={s}\n"
    "scsi1: iscsi://bob%{s}@san.example/iqn.a/1\n"
    "cipassword: {s}\nmemory: {n}\nsmbios1: uuid=5f2c0c1e-0000-4000-8000-000000000100\n"
    "vendor-login: {s}\n\n[PENDING]\ncipassword: {s}\n\n[first]\ncipassword: $5$salt${s}\n"
    "snaptime: 1\n"
)
_STATUS = (
    "influxdb: metrics\n\tport {n}\n\tserver db.example\n\ttoken {s}\n\n"
    "opentelemetry: traces\n\totel-headers {s}\n\tport 4318\n\tserver db.example\n"
)
_USERS = (
    "user:ann@pve:1:{n}:Ann::::{s} {s}:\nuser:bob@pve:1:0:::::x:\ntoken:ann@pve!ci:0:1::\n"
    "acl:1:/nodes/old:ann@pve:PVEAuditor:\n"
)

IN_TREE = {
    # PVE::AccessControl, PVE::TokenConfig, PVE::Auth
    "user.cfg": _USERS,
    "priv/shadow.cfg": "ann:$5$salt${s}:\n",
    "priv/token.cfg": "ann@pve!ci {s}\n",
    "priv/tfa.cfg": '{"users":{"ann@pve":{"totp":[{"entry":"otpauth://totp/a?secret={s}"}]}}}\n',
    "priv/authkey.key": _PEM,
    "priv/realm/office.pw": "{s}",
    "domains.cfg": "openid: sso\n\tclient-id pve\n\tclient-key {s}\n\tissuer-url https://id.example"
    "\n\nldap: office\n\tmode ldaps\n\tpassword {s}\n\tport {n}\n\ttfa type=yubico,id=1,key={s}\n",
    # PVE::Cluster::Setup, PVE::CertHelpers, PVE::API2::ACME
    "priv/pve-root-ca.key": _PEM,
    "pve-www.key": _PEM,
    "nodes/node1/pve-ssl.key": _PEM,
    "nodes/node1/pveproxy-ssl.pem": "-----BEGIN CERTIFICATE-----\nAA\n" + _PEM,
    "nodes/node1/priv/own": "{s}\n",
    "priv/acme/default": '{"key":"{s}"}\n',
    "priv/acme/plugins.cfg": "dns: zone\n\tapi cf\n\tdata {s}\n\tnodes old\n",
    # PVE::Storage, a plugin of another vendor, and Ceph
    "storage.cfg": "cifs: nas\n\toptions vers=3,password={s}\n\tpassword {s}\n\tnodes old\n"
    "\tserver nas.example\n\tshare pve\n\npbs: vault\n\tdatastore a\n\tencryption-key {s}\n"
    "\tport {n}\n\tserver pbs.example\n\nzfspool: tank\n\tmountpoint /tank{n}\n\tpool tank\n\n"
    "vendor: san\n\tapi_key {s}\n\tlogin admin/{s}\n",
    "priv/storage/nas.pw": "password={s}\n",
    "priv/storage/vault.enc": '{"kdf":null,"data":"{s}"}',
    "priv/ceph/pool.secret": "{s}\n",
    "priv/ceph.client.admin.keyring": _KEYRING,
    "ceph/ceph.client.crash.keyring": _KEYRING,
    "ceph.conf": "[client]\n\tkey = {s}\n\trgw keystone admin password = {s} {s}\n\tport = {n}\n",
    "priv/zfs/192.0.2.1_id_rsa": _PEM,
    # PVE::Status, PVE::Notify, PVE::DataCenterConfig, PVE::HA::FenceConfig
    "status.cfg": _STATUS,
    "priv/metricserver/metrics.pw": "{s}\n",
    "notifications.cfg": "webhook: chat\n\tbody {s}\n\theader name=X-Key,value={s}\n\tmethod post\n"
    "\turl https://chat.example/hooks/{s}\n\nwebhook: azure\n\turl https://{s}.example?code={s}\n\n"
    "gotify: phone\n\tserver https://push.example/?a={s}\n\nsmtp: mail\n\tmode tls\n\tport {n}\n",
    "priv/notifications.cfg": "gotify: phone\n\ttoken {s}\n\nsmtp: mail\n\tpassword {s}\n",
    "datacenter.cfg": "http_proxy: http://me:{s}@{s}@proxy.example:3128/\nmax_workers: {n}\n",
    "ha/fence.cfg": 'device ipmi fence_ipmilan passwd="{s} {s}" port={n}\nconnect ipmi node=old\n'
    "device pdu fence_apc -p {s} -P -p {s}=1 -p{s} --community {s} -p '-{s} {s}' --key={s}\n",
    "vzdump.cron": "0 1 * * * root vzdump {n} && curl hc.example/{s}\n@daily root ping {s}\n",
    # PVE::Network::SDN
    "sdn/ipams.cfg": "netbox: box\n\ttoken {s}\n\turl https://box.example:{n}/api\n",
    "sdn/dns.cfg": "powerdns: names\n\tkey {s}\n\tttl {n}\n\turl https://a:{s}@dns.example/\n",
    "sdn/.running-config": '{"version":{n},"ipams":{"ids":{"box":{"token":"{s}"}}}}',
    "sdn/.lock": "{s}",
    "priv/wg-keys.cfg": "private-key: a\n\tkey {s}\n",
    # PVE::QemuServer, PVE::LXC::Config
    "nodes/node1/qemu-server/100.conf": _VM,
    "nodes/old/lxc/101.conf": "env: A={s}\0B={s}\nmemory: 512\n",
    "nodes/old/lxc/102.conf": "env: DB={s}\nmemory: {n}\nlxc.environment.runtime: DB={s}\n"
    "lxc.mount.entry: //nas/a a cifs user=a,pass={s} 0 0\n",
    # Temporary files, copies, and people's own files
    "nodes/node1/qemu-server/100.conf.tmp.77": _VM,
    "saved/web-server": _VM,
    "status.cfg.bak": _STATUS,
    "saved/metrics": _STATUS,
    "saved/users": _USERS,
    "priv.bak/anything": "{s}\n",
    "shadow.cfg.old": "ann:{s}:\n",
    "saved/vault.pw~": "{s}\n",
    "saved/nameless": "{s}\n",
    "saved/certificate": _PEM,
    "saved/job.sh": "export PBS_PASSWORD='{s} {s}'\ncurl -H 'Authorization: Bearer {s}' "
    "'https://a.example/?token={s}'\nclient --password {s}\nsleep {n}\n",
    "saved/app.yml": "port: {n}\npassword: |\n  {s}\n  {s}\n",
    "saved/windows.ini": "\ufeffToken = {s}\r\nport = {n}\r\n",
}

ON_HOST = {
    "/etc/network/interfaces": "iface wlan0\n\twpa-psk {s}\n\twireless-key1 {s}\n\tmtu {n}\n",
    "/etc/fstab": "//nas/a /a cifs username=a,password={s} 0 {n}\n//b/b /b cifs user=b%{s} 0 0\n",
    "/etc/frr/frr.conf": "router ospf\n ip ospf message-digest-key 1 md5 {s}\n",
    "/etc/cron.d/report": "0 1 * * * root curl -u bob:{s} https://a.example\n",
    "/etc/apt/sources.list": "deb https://me:{s}@mirror.example:{n}/ stable main\n",
}
"""Files that everyone may read."""


def planted(templates, generation):
    """Return the files of one generation, with a distinct marker for each secret."""
    numbers = count()
    return {
        path: re.sub(r"\{s}", lambda _: f"c0ffee{generation:02}x{next(numbers)}", text)
        .replace("{n}", str(ordinary(generation)))
        .encode()
        for path, text in templates.items()
    }


def ordinary(generation):
    return 7100 + generation
