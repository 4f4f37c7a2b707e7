"""Generated host set-ups. glibc and musl must get the same results before the install, after it and after its removal.

The expected values are those of the host without Fairlead. The generator says only whether a refusal is right.
"""

import os
import random
from dataclasses import dataclass, field

from deploy.harness.process import Process
from deploy.harness.resolver_files import etc_of
from deploy.harness.system import run, wait_for
from deploy.test.dns.lab import RESOLV_CONF, changed_files, name_servers, resolver_files, scenario
from deploy.test.dns.scenarios.resolved import start_resolved, use_resolved
from deploy.test.dns.scripted import REFUSED, SERVFAIL, Reply, zone

# The first seed, and the number of set-ups in each of the scenarios. The sandbox does not inherit the environment.
FIRST_SEED, SEEDS = (int(os.environ.get(name, default)) for name, default in (("SEED", 1), ("SEEDS", 6)))
SHARDS = 4
CORP, LAB = "corp.example", "lab.example"
# dns, pod and vault are also names in the cluster zone that have no address.
PRIVATE = {f"{name}.{CORP}": f"192.0.2.{n}" for n, name in enumerate(("db", "dns", "pod", "vault", "web.eu"), 1)}
PRIVATE |= {f"nas.{LAB}": "192.0.2.9", "split.example.com": "192.0.2.10"}
PUBLIC = {"www.example.com": "198.51.100.1", "split.example.com": "198.51.100.2"}
CACHE_ZONE = "cache.example"
NAMES = ["db", "dns", "pod", "vault", "nas", "web.eu", "missing", f"db.{CORP}", f"a.{CACHE_ZONE}"]
NAMES += ["www.example.com", "*.www.example.com.", "split.example.com", "*.missing.example.com"]

FULL = PUBLIC | PRIVATE
# The scripts of each arrangement of upstreams, in order. None is a closed port.
UPSTREAMS = {
    "fast": [zone(FULL)],
    "slow": [zone(FULL, delay=0.6)],
    "twins": [zone(FULL), zone(FULL)],
    "split": [zone(PRIVATE, delay=0.45), zone(PUBLIC)],
    "private-refuses": [zone(PRIVATE, others=Reply(code=REFUSED)), zone(PUBLIC, delay=0.1)],
    "first-dead": [lambda name: None, zone(FULL)],
    "first-closed": [None, zone(FULL)],
    "first-fails": [lambda name: Reply(code=SERVFAIL), zone(FULL)],
    "fourth-ignored": [None, None, zone(PUBLIC), zone(FULL)],
}
# How the two libraries say that a name has no address, and that a look-up failed.
MISSING = {"Name or service not known", "No address associated with hostname", "Name does not resolve"}
FAILED = {"Temporary failure in name resolution", "Try again"}
# musl takes whichever answer comes first there, so without Fairlead it does not always get the host's names.
RACES = ("split", "private-refuses")


@dataclass
class SetUp:
    seed: int
    resolver: str
    upstreams: str
    search: list
    options: list
    servers: str
    same_site: bool
    lines: list = field(default_factory=list)


def generate(seed):
    pick = random.Random(seed)
    resolver = pick.choice(["file"] * 5 + ["link", "global", "cache", "cache-no-line", "cache-reads-file"])
    # Only the C library uses its name servers in a way that can be repeated.
    upstreams = pick.choice(list(UPSTREAMS) if resolver == "file" else ["fast", "slow", "twins"])
    options = pick.sample(["ndots:2", "edns0", "attempts:3", "single-request", "trust-ad", "use-vc"], pick.randrange(3))
    if upstreams in ("first-dead", "first-fails", "private-refuses"):
        # Over TCP, glibc has no timeout and stops at an error, so it loses names that musl and Fairlead find.
        options = [option for option in options if option != "use-vc"]
    if upstreams == "first-dead":
        options.append("timeout:2")
    if upstreams == "twins" and pick.random() < 0.5:
        options.append("rotate")
    search = pick.choice([[], [CORP], [CORP], [LAB, CORP]])
    return SetUp(seed, resolver, upstreams, search, options, pick.choice(["up", "up", "down"]), pick.random() < 0.6)


def write_resolv_conf(set_up, addresses):
    """Writes the settings in one of the forms that the C libraries accept."""
    pick = random.Random(set_up.seed)
    space = pick.choice([" ", "\t", "  "])
    lines = [f"nameserver{space}{address}" for address in addresses]
    lines.insert(0, pick.choice(["# comment", "; comment", "  nameserver 10.0.0.99", "search old.example"]))
    if set_up.search:
        keyword = "domain" if len(set_up.search) == 1 and pick.random() < 0.5 else "search"
        lines.append(f"{keyword}{space}{' '.join(set_up.search)}")
    lines += pick.choice([[f"options {option}" for option in set_up.options], [" ".join(["options", *set_up.options])]])
    set_up.lines = lines
    RESOLV_CONF.unlink(missing_ok=True)
    RESOLV_CONF.write_text("\n".join(lines) + "\n")


def start_cache(lab, set_up, addresses):
    flags = ["--conf-file=/dev/null", "--no-hosts", "--bind-interfaces", "--listen-address=127.0.0.1"]
    flags += [f"--address=/{CACHE_ZONE}/192.0.2.99", f"--local=/{CACHE_ZONE}/", "--user=root", "--pid-file="]
    if set_up.resolver != "cache-reads-file":
        flags += ["--no-resolv", *(f"--server={address}" for address in addresses)]
    cache = Process("cache", "dnsmasq", "--keep-in-foreground", *flags).start()
    wait_for("the cache", lambda: f"pid={cache.pid}," in lab.n1.run("ss", "-Hlunp", "sport = :53").stdout)
    return cache


def configure(lab, set_up):
    """Applies a set-up to n1 and to the server's host. Returns the local cache, if it has one."""
    scripts = UPSTREAMS[set_up.upstreams]
    addresses = [lab.add_scripted(script, ("udp", "tcp") if script else ()).address for script in scripts]
    elsewhere = [lab.add_scripted(zone(dict.fromkeys(FULL, "203.0.113.1"))).address]
    theirs = "".join(f"nameserver {address}\n" for address in (addresses if set_up.same_site else elsewhere))
    (etc_of(lab.servers[0].host) / "resolv.conf").write_text(theirs)
    if set_up.resolver == "link":
        use_resolved("", dns=addresses, domain=set_up.search or [""])
    elif set_up.resolver == "global":
        use_resolved(f"DNS={' '.join(addresses)}\nDomains={' '.join(set_up.search)}\n")
    else:
        local = {"cache": ["127.0.0.1"], "cache-no-line": [], "cache-reads-file": ["127.0.0.1", *addresses]}
        write_resolv_conf(set_up, local.get(set_up.resolver, addresses))
    return start_cache(lab, set_up, addresses) if set_up.resolver.startswith("cache") else None


def differences(set_up, before, after):
    def is_right(library, name):
        in_order = before["glibc", name] if set_up.upstreams in RACES or set_up.resolver == "cache-reads-file" else None
        # systemd-resolved refuses a name without a dot, which the libraries report in more than one way.
        is_refused = set_up.resolver in ("link", "global") and "." not in name
        allowed, missing = {before[library, name], in_order}, MISSING | (FAILED if is_refused else set())
        if set_up.resolver == "cache-reads-file" and library == "musl" and name.endswith(CACHE_ZONE):
            # musl asks the cache and its upstreams at once, and only the cache has this zone.
            allowed |= MISSING
        return after[library, name] in allowed or (after[library, name] in missing and bool(allowed & missing))

    wrong = [f"{key}: {before[key]} became {after[key]}" for key in before if not is_right(*key)]
    return wrong and [str(set_up), *wrong]


def try_set_up(lab, set_up):
    title = f"seed {set_up.seed}"
    cache = configure(lab, set_up)
    files, before = resolver_files(), lab.look_up(NAMES)
    lab.expect(
        f"{title} has names to lose", [] if any(result[0].isdigit() for result in before.values()) else [str(before)]
    )
    if set_up.resolver == "cache-reads-file":
        lab.expect_refusal(title, "takes its upstreams from /etc/resolv.conf")
    else:
        lab.install()
        lab.expect_lookups(f"a Service with {title}", {"nginx-service": lab.cluster_ip}, rounds=1)
        if set_up.resolver == "file":
            listed = lab.servers[0].address in name_servers()
            lab.expect(
                f"{title} lists the server only at its site", [] if listed == set_up.same_site else [str(set_up)]
            )
        if set_up.servers == "down":
            lab.servers[0].kill()
        run("resolvectl", "flush-caches")
        lab.expect(f"{title} after the install", differences(set_up, before, lab.look_up(NAMES)))
        lab.uninstall()
        lab.expect(f"{title} has its files back", changed_files(files))
    lab.expect(f"{title} without Fairlead again", differences(set_up, before, lab.look_up(NAMES)))
    if not lab.servers[0].is_running:
        # dig rejects some files that the C libraries accept.
        RESOLV_CONF.unlink()
        RESOLV_CONF.write_text(f"nameserver {lab.upstream.address}\n")
        lab.servers[0].start()
        lab.wait_for_agent()
    if cache:
        cache.stop()


def differential(lab, shard):
    start_resolved(lab, global_dns=False)
    # So short that the servers' outages outlast it.
    lab.start("--dns-max-stale=1s")
    lab.cluster.cli("create", "namespace", "vault")
    for number in range(SEEDS):
        try_set_up(lab, generate(FIRST_SEED + shard * SEEDS + number))


for _shard in range(SHARDS):
    _summary = "generated set-ups; SEED and SEEDS choose others"
    scenario(f"differential-{_shard + 1}", _summary, shard=_shard)(differential)
