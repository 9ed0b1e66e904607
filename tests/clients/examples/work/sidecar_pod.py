"""A pod with an application and a native sidecar. Arguments: the health port, the probe port, the sidecar.

The application serves its health check, and asks the sidecar before each step whether it leads. Like
the kubelet, this program restarts the sidecar if it exits, and stops it after the application.
"""

import http.server
import os
import signal
import subprocess
import sys
import threading
import urllib.request

health_port, probe_port, *sidecar_command = sys.argv[1:]


class HealthCheck(http.server.BaseHTTPRequestHandler):
    """Reports that the application is healthy."""

    def do_GET(self) -> None:
        """Responds with 200."""
        self.send_response_only(200)
        self.send_header("Content-Length", "0")
        self.end_headers()


def is_leader() -> bool:
    """Asks the sidecar."""
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{probe_port}/leader", timeout=10).close()
    except OSError:
        return False
    return True


stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
server = http.server.HTTPServer(("127.0.0.1", int(health_port)), HealthCheck)
threading.Thread(target=server.serve_forever, daemon=True).start()

sidecar = subprocess.Popen(sidecar_command)
while not stopping.is_set():
    if sidecar.poll() is not None:
        sidecar = subprocess.Popen(sidecar_command)
    if is_leader():
        subprocess.run(["work"], env=os.environ | {"WORK_STEPS": "1"}, check=False)
    else:
        stopping.wait(0.5)
sidecar.terminate()
sidecar.wait()
