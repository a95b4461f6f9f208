"""Stands before Pebble, and adds what that CA lacks: renewal information, rate limits and CAA errors.

Files in the working directory control it:
  hold        the end of a path; the answer to the next such request waits until the file is gone, and `held` appears
  refuse      a status and the type of a problem, for all new orders
  renew-now   advises to renew each certificate at once
It writes the path of each request to requests.log, and each replaced certificate to replaced.log.
"""

import base64
import http.client
import http.server
import json
import pathlib
import ssl
import time

HOLD, HELD, REFUSE, RENEW_NOW = map(pathlib.Path, ["hold", "held", "refuse", "renew-now"])


def append(name, line):
    with open(name, "a", encoding="ascii") as file:
        print(line, file=file)


def timestamp(seconds):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + seconds))


class Front(http.server.BaseHTTPRequestHandler):
    def answer(self, status, headers, body):
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def serve(self):
        append("requests.log", self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.startswith("/advice/"):
            start = -60 if RENEW_NOW.exists() else 40 * 86400
            window = {"start": timestamp(start), "end": timestamp(start + 30)}
            return self.answer(200, [("Retry-After", 21600)], json.dumps({"suggestedWindow": window}).encode())
        if self.path == "/order-plz" and REFUSE.exists():
            status, kind = REFUSE.read_text().split()
            problem = {"type": f"urn:ietf:params:acme:error:{kind}", "detail": "refused by the test", "status": int(status)}
            return self.answer(int(status), [("Retry-After", 7200)], json.dumps(problem).encode())

        pebble = http.client.HTTPSConnection("127.0.0.1", 14001, context=ssl._create_unverified_context())
        pebble.request(self.command, self.path, body, dict(self.headers))
        response = pebble.getresponse()
        content = response.read()
        if self.path == "/dir":
            content = json.dumps(json.loads(content) | {"renewalInfo": f"https://{self.headers['Host']}/advice"}).encode()
        if self.path == "/order-plz" and response.status == 201:
            order = json.loads(base64.urlsafe_b64decode(json.loads(body)["payload"] + "=="))
            if "replaces" in order:
                append("replaced.log", order["replaces"])
                content = json.dumps(json.loads(content) | {"replaces": order["replaces"]}).encode()

        if HOLD.exists() and not HELD.exists() and response.status < 400 and HOLD.read_text().strip() in self.path:
            HELD.touch()
            while HOLD.exists():
                time.sleep(0.1)
        return self.answer(response.status, response.getheaders(), content)

    do_GET = do_HEAD = do_POST = serve


server = http.server.ThreadingHTTPServer(("", 14000), Front)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("ca.pem", "ca.key")
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
