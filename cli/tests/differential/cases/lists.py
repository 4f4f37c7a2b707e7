"""List options: selectors, revisions and pagination."""

import itertools
from collections.abc import Iterator
from functools import partial
from urllib.parse import urlencode

from cli.tests.differential.case import MERGE_PATCH, Case, Difference, Json, Mismatch, Session

LABELS = {"a": {"app": "web", "n": "1"}, "b": {"app": "db", "n": "10"}, "c": {"app": "", "x.io/in": "in"}, "d": {}}
LABEL_SELECTORS = [
    *(
        "app",
        "!app",
        "app=web",
        "app==web",
        "app!=web",
        "app=",
        "app!=",
        " app = web ",
        "app=web,n=1",
        "app=web,",
        ",app",
    ),
    *("app in (web,db)", "app in(web)", "app notin (web)", "app in ()", "app in (,)", "app in (web,)", "app in (,web)"),
    *(
        "app in (web,,db)",
        "app in (web db)",
        "app in web",
        "app in (web",
        "app IN (web)",
        "n>1",
        "n<10",
        "n>-1",
        "n>+1",
    ),
    *("n>x", "n>", "n>=1", "app=a=b", "!app=web", "!", "=web", "x.io/in=in", "x.io/in in (in)", "in", "in=a", "a/b/c"),
    *("app=-", "app web", " ", "app=,n"),
]
FIELD_SELECTORS = [
    *("metadata.name=a", "metadata.name==a", "metadata.name!=a", "metadata.name=", "metadata.name", "metadata.name=a,"),
    *("metadata.name = a", "metadata.name= a", "metadata.name=a=b", r"metadata.name!=a\,b", r"metadata.name!=a\=b"),
    *(r"metadata.name!=a\b", "metadata.name!=a,metadata.name!=b", "metadata.name=a/b", "metadata.namespace=other", "="),
    *("spec.type=ClusterIP", "spec.clusterIP=None", "spec.ports=80", "metadata.labels.app=web", "metadata.name in (a)"),
]
POD_SELECTORS = [
    *("spec.nodeName=n1", "spec.nodeName=", "spec.host=n1", "status.phase!=Running", "status.podIP=10.1.0.1"),
    *("status.podIPs=10.1.0.1", "spec.hostNetwork=false", "spec.restartPolicy=Always", "spec.serviceAccountName="),
    *("spec.schedulerName=default-scheduler", "status.nominatedNodeName=", "spec.hostname=a"),
]
OTHER_OPTIONS = [
    *("limit=-1", "limit=x", "limit=", "limit=1&limit=3", "limit=4", "limit=1&labelSelector=app", "continue=x"),
    *("resourceVersion=x", "resourceVersion=-1", "resourceVersion=0&resourceVersionMatch=Newest", "timeoutSeconds=x"),
    *(
        "watch=false",
        "watch=0",
        "allowWatchBookmarks=maybe",
        "sendInitialEvents=true",
        "sendInitialEvents=false",
        "unknown=1",
    ),
    *("watch=true&resourceVersionMatch=NotOlderThan", "watch=true&sendInitialEvents=true"),
    "watch=true&sendInitialEvents=true&resourceVersionMatch=Exact&resourceVersion=1",
]


def page(body: Json) -> Json:
    metadata = body["metadata"]
    names = [
        item["metadata"]["name"] + item["metadata"].get("annotations", {}).get("mark", "") for item in body["items"]
    ]
    return {
        "items": names,
        "continues": bool(metadata.get("continue")),
        "remaining": metadata.get("remainingItemCount"),
    }


def create_service(session: Session, name: str) -> str:
    body = {"metadata": {"name": name, "labels": LABELS.get(name)}, "spec": {"clusterIP": "None"}}
    return str(session.must("POST", "services", body)["metadata"]["resourceVersion"])


def create_services(session: Session) -> str:
    """Returns the revision of the last write."""
    return [create_service(session, name) for name in LABELS][-1]


def change_services(session: Session) -> None:
    session.must("PATCH", "services/b", {"metadata": {"annotations": {"mark": " changed"}}}, MERGE_PATCH)
    session.must("DELETE", "services/c")
    create_service(session, "e")


def query(text: str, session: Session) -> None:
    create_services(session)
    session.answer("list", session.call("GET", f"services?{text}"), page)


def select_pods(selector: str, session: Session) -> None:
    for name, node in (("a", "n1"), ("b", "")):
        spec = {"nodeName": node, "containers": [{"name": "main", "image": "nginx"}]}
        session.must("POST", "pods", {"metadata": {"name": name}, "spec": spec})
    session.must("PATCH", "pods/a/status", {"status": {"phase": "Running", "podIP": "10.1.0.1"}}, MERGE_PATCH)
    session.answer("list", session.call("GET", f"pods?{urlencode({'fieldSelector': selector})}"), page)


def at_revision(options: dict[str, str], session: Session) -> None:
    old = create_services(session)
    token = session.must("GET", "services?limit=1")["metadata"]["continue"]
    change_services(session)
    # Kubernetes may answer from its cache, which a consistent read brings up to date.
    session.must("GET", "services")
    text = urlencode({name: {"OLD": old, "TOKEN": token}.get(value, value) for name, value in options.items()})
    response = session.answer("list", session.call("GET", f"services?{text}"), page)
    if response.ok and (token := response.body["metadata"].get("continue")):
        session.answer("next page", session.call("GET", f"services?{urlencode({'continue': token})}"), page)


def slice_pages(session: Session) -> None:
    spec = {"selector": {"app": "web"}, "ports": [{"port": 80}], "ipFamilyPolicy": "RequireDualStack"}
    session.must("POST", "services", {"metadata": {"name": "web"}, "spec": spec})
    session.settle("slices", lambda: len(session.must("GET", "endpointslices")["items"]))
    session.note("slices on a page", len(session.must("GET", "endpointslices?limit=1")["items"]))


def cases() -> Iterator[Case]:
    for option, selectors in (("labelSelector", LABEL_SELECTORS), ("fieldSelector", FIELD_SELECTORS)):
        for selector in selectors:
            yield Case(f'{option} "{selector}"', partial(query, urlencode({option: selector})), concurrent=True)
    for selector in POD_SELECTORS:
        yield Case(f'pods with fieldSelector "{selector}"', partial(select_pods, selector), concurrent=True)
    for text in OTHER_OPTIONS:
        yield Case(text, partial(query, text), concurrent=True)
    names = ("resourceVersion", "resourceVersionMatch", "limit", "continue")
    for values in itertools.product(("", "0", "OLD"), ("", "Exact", "NotOlderThan"), ("", "2"), ("", "TOKEN")):
        options = {name: value for name, value in zip(names, values, strict=True) if value}
        yield Case(f"after changes: ?{urlencode(options)}", partial(at_revision, options), concurrent=True)
    yield Case("generated slices with limit=1", slice_pages, concurrent=True)


LENIENT = {
    *(
        'labelSelector "n>-1"',
        'labelSelector "n>+1"',
        'fieldSelector "metadata.name = a"',
        'fieldSelector "metadata.name= a"',
    ),
    *('fieldSelector "metadata.name=a=b"', r'fieldSelector "metadata.name!=a\b"', "limit="),
    "after changes: ?resourceVersion=0&resourceVersionMatch=NotOlderThan&continue=TOKEN",
    "after changes: ?resourceVersion=0&resourceVersionMatch=NotOlderThan&limit=2&continue=TOKEN",
}


def is_listed(mismatch: Mismatch) -> bool:
    return isinstance(mismatch.fairlead, dict) and "object" in mismatch.fairlead


DIFFERENCES = [
    Difference("lenient-list-options", lambda found: found.case in LENIENT and is_listed(found)),
    Difference(
        "limit-at-any-revision",
        lambda found: "resourceVersion=0&" in found.case and "limit=2" in found.case and is_listed(found),
    ),
    Difference("pod-ips-selector", lambda found: "status.podIPs" in found.case and is_listed(found)),
    Difference("slice-pages", lambda found: found.label == "slices on a page"),
]
