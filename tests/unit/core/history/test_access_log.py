"""The user of the web interface is inferred from the access log of its server."""

import time

from pmxcfs.core.history.access_log import web_user

NOW_S = 1_800_000_000


def line(seconds_later, method, user, status=200):
    at = time.strftime("%d/%m/%Y:%H:%M:%S +0000", time.gmtime(NOW_S + seconds_later))
    return f'::ffff:10.0.0.9 - {user} [{at}] "{method} /api2/extjs/storage HTTP/1.1" {status} 9\n'


def test_only_requests_that_may_have_made_the_change_count(tmp_path):
    log = tmp_path / "access.log"
    others = (line(0, "GET", "reader@pam"), line(-1, "POST", "early@pam"), line(0, "POST", "-"))
    refused = line(0, "PUT", "eve@pve", 403)
    log.write_text("".join([*others, refused, line(1, "PUT", "ann@pve"), "no request at all\n"]))
    assert web_user(NOW_S, log) == "ann@pve"
    log.with_name("access.log.1").write_text(line(2, "DELETE", "bob@pam"))
    assert web_user(NOW_S, log) == "ann@pve or bob@pam"
    assert web_user(NOW_S + 100, log) is None
    assert web_user(NOW_S, tmp_path / "missing") is None
