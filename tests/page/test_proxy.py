"""Pages that reach a node through nginx, which adds a token. The browser finds every name under example.* on this machine."""
import contextlib

from tests.clients.recipes import recipe
from tests.harness import ROOT, free_port, http, wait_until

from .nodes import ADMIN_TOKEN

# Stands for a site that has rebound its name to the proxy, and for any other site.
OPEN_PROXY = """
server {
    listen 80;
    server_name ~^(www|evil)[.];
    location = /page { default_type text/html; return 200 "<!doctype html><title>page</title>"; }
    location /kept/ { proxy_pass http://127.0.0.1:3000/; proxy_set_header Host $http_host; proxy_set_header Authorization "Bearer ADMIN"; }
    location /replaced/ { proxy_pass http://127.0.0.1:3000/; proxy_set_header Authorization "Bearer ADMIN"; }
}
"""
LOAD_IMAGE = """src => new Promise(resolve => {
    const image = Object.assign(new Image(), {src, onload: () => resolve(image.naturalWidth), onerror: () => resolve(0)});
})"""
ATTACK = """async base => {
    const requests = [['GET', 'clear/0'], ['POST', 'clear/0'], ['GET', 'put/A/evil'], ['PUT', 'kv/A'], ['DELETE', 'kv/A']];
    for (const [method, path] of requests) {
        for (const mode of ['cors', 'no-cors']) {
            const body = method === 'GET' ? null : 'evil';
            await fetch(base + path, {method, mode, body, referrerPolicy: 'no-referrer'}).catch(() => {});
        }
    }
}"""


def start_nginx(cluster, token):
    """Starts nginx with the documented recipe and the open proxy, and returns its port."""
    port, directory = free_port(), cluster.directory
    servers = recipe("img.conf").replace("TOKEN", token) + OPEN_PROXY.replace("ADMIN", ADMIN_TOKEN)
    servers = servers.replace("listen 80", f"listen 127.0.0.1:{port}").replace(":3000", f":{cluster.port}")
    paths = "".join(f"{kind}_temp_path {directory}/{kind};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    config = directory / "nginx.conf"
    config.write_text(f"daemon off; master_process off; pid {directory}/nginx.pid; events {{}} http {{ access_log off; {paths}\n{servers} }}")
    cluster.spawn(port, ["/usr/sbin/nginx", "-e", "stderr", "-c", config])
    wait_until("nginx listens", lambda: http(port, "/page", headers={"Host": "www.example.com"}))
    return port


def test_proxy_that_adds_a_token(cluster, console):
    cluster.add("server")
    number = cluster.database("create", "files")["number"]
    cluster.request("PUT", f"/kv/pictures/cat.jpg?db={number}", (ROOT / "examples/cat.jpg").read_bytes(), "image/jpeg")
    redis = cluster.redis()
    redis("SET", "A", "happy")
    port = start_nginx(cluster, cluster.database("token", "files", "--name", "site", "--read-only")["token"])

    with contextlib.closing(console.browser.new_context()) as context:
        page = context.new_page()
        for site, shows_picture in [("www.example.com", True), ("evil.example.net", False)]:
            page.goto(f"http://{site}:{port}/page")
            assert (page.evaluate(LOAD_IMAGE, f"//img.example.com:{port}/pictures/cat.jpg?v=2") > 0) == shows_picture, site

        for base in [f"//{host}:{port}/{proxy}/" for host in ["evil.example.net", "www.example.com"] for proxy in ["kept", "replaced"]]:
            page.evaluate(ATTACK, base)
            page.evaluate(LOAD_IMAGE, f"{base}clear/0")
            assert redis("GET", "A") == b"happy", base
        page.goto(f"http://www.example.com:{port}/replaced/clear/0")
        assert redis("GET", "A") == b"happy"

    # The proxy does work for a program.
    http(port, "/kept/kv/A", "PUT", b"changed", {"Host": "www.example.com"})
    assert redis("GET", "A") == b"changed"
