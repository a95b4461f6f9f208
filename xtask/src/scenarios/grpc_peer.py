"""Both ends of a gRPC service, with the library of gRPC's makers. Its messages are plain bytes.

  grpc_peer.py serve ADDRESS:PORT     serves without TLS
  grpc_peer.py call NAME ROOTS_FILE   calls the service at port 443, and prints what comes back
"""

import concurrent.futures
import queue
import sys

import grpc


def shout(requests, context):
    for request in requests:
        yield request.upper()
    # The status travels in the trailers.
    context.abort(grpc.StatusCode.OUT_OF_RANGE, "no more")


def serve(address):
    server = grpc.server(concurrent.futures.ThreadPoolExecutor())
    methods = {"Shout": grpc.stream_stream_rpc_method_handler(shout)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", methods)])
    server.add_insecure_port(address)
    server.start()
    server.wait_for_termination()


def call(name, roots_path):
    with open(roots_path, "rb") as roots:
        credentials = grpc.ssl_channel_credentials(roots.read())
    channel = grpc.secure_channel(f"{name}:443", credentials)
    requests = queue.Queue()
    answers = channel.stream_stream("/Test/Shout")(iter(requests.get, None), timeout=60)

    # Each message waits for the answer to the last one, so a proxy that buffers a body would block this.
    for word in (b"one", b"two"):
        requests.put(word)
        print(next(answers).decode())
    requests.put(None)
    try:
        next(answers)
    except grpc.RpcError as error:
        print(error.code().name, error.details())


{"serve": serve, "call": call}[sys.argv[1]](*sys.argv[2:])
