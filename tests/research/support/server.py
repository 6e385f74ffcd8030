"""A fake OpenAI-compatible model server on loopback.

A handler `answer(body)` receives a request's JSON and returns a `chat_completion`, or
raises `RawResponse` to send arbitrary bytes, hang, or drop the connection.
"""

import contextlib
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

from pydantic_ai.messages import (
    ModelRequest,
    ModelResponse,
    SystemPromptPart,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserPromptPart,
)

from tests.support.waiting import PATIENCE_S


class RawResponse(Exception):
    """Makes the server send an arbitrary, delayed or truncated response."""

    def __init__(self, status=200, body=b"", headers=(), hang=0.0, cut=None):
        self.status, self.body, self.headers = status, body, dict(headers)
        self.hang, self.cut = hang, cut


class Request(dict):
    """A request's JSON body, with its path and headers."""

    def __init__(self, body, path, headers):
        super().__init__(body)
        self.path, self.headers = path, headers


def count_tokens(text):
    """Counts one token per two characters, plus one per quote."""
    return len(text) // 2 + text.count('"')


def chat_completion(*requested, text=None, usage=None):
    """Returns a completion with (name, arguments) calls; arguments may be raw text."""
    tool_calls = [
        {
            "id": f"call_{i}",
            "type": "function",
            "function": {
                "name": name,
                "arguments": args if isinstance(args, str) else json.dumps(args),
            },
        }
        for i, (name, args) in enumerate(requested)
    ]
    message = {"role": "assistant", "content": text}
    if tool_calls:
        message["tool_calls"] = tool_calls
    return {
        "id": "x",
        "object": "chat.completion",
        "created": 1,
        "model": "fake",
        "choices": [{"index": 0, "finish_reason": "stop", "message": message}],
        "usage": usage
        or {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15},
    }


def iter_events(response):
    """Yields the server-sent events of a response; an iterator has its own."""
    if not isinstance(response, dict):
        yield from response
    elif "choices" in response:  # Chat Completions
        (choice,) = response["choices"]
        calls = choice["message"].get("tool_calls", ())
        delta = choice["message"] | {
            "tool_calls": [call | {"index": i} for i, call in enumerate(calls)]
        }
        chunk = {"index": 0, "delta": delta, "finish_reason": choice["finish_reason"]}
        yield response | {"object": "chat.completion.chunk", "choices": [chunk]}
    elif "output" in response:  # Responses
        yield {"type": "response.created", "response": response | {"output": []}}
        for i, item in enumerate(response["output"]):
            for stage in ("added", "done"):
                kind = f"response.output_item.{stage}"
                yield {"type": kind, "output_index": i, "item": item}
        yield {"type": f"response.{response['status']}", "response": response}
    else:  # Messages
        start = response | {"content": [], "stop_reason": None}
        yield {"type": "message_start", "message": start}
        for i, block in enumerate(response["content"]):
            yield {"type": "content_block_start", "index": i, "content_block": block}
            yield {"type": "content_block_stop", "index": i}
        delta = {"stop_reason": response["stop_reason"]}
        yield {"type": "message_delta", "delta": delta, "usage": response["usage"]}
        yield {"type": "message_stop"}


@contextlib.contextmanager
def fake_server(answer, listing=None):
    """Runs the server; yields its URL and the list of request bodies.

    `listing` is the body of `/v1/models`; without it, the server lacks that route.
    """
    requests = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            if listing is None or self.path != "/v1/models":
                return self.send_error(404)
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(listing)))
            self.end_headers()
            self.wfile.write(listing.encode())

        def do_POST(self):
            length = int(self.headers["content-length"])
            body = Request(json.loads(self.rfile.read(length)), self.path, self.headers)
            requests.append(body)
            try:
                response = answer(body)
                if body.get("stream"):
                    return self.send_events(iter_events(response))
                status, headers, reply = 200, {}, json.dumps(response).encode()
            except RawResponse as raw:
                time.sleep(raw.hang)
                status, headers, reply = raw.status, raw.headers, raw.body
                if raw.cut is not None:
                    self.send_response(200)
                    self.send_header("content-type", "application/json")
                    self.send_header("content-length", "100000")
                    self.end_headers()
                    self.wfile.write(raw.cut)
                    self.wfile.flush()
                    self.connection.close()
                    self.close_connection = True
                    return
            with contextlib.suppress(OSError):
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.send_header("content-type", "application/json")
                self.send_header("content-length", str(len(reply)))
                self.end_headers()
                self.wfile.write(reply)

        def send_events(self, events):
            self.send_response(200)
            self.send_header("content-type", "text/event-stream")
            self.send_header("connection", "close")
            self.end_headers()
            with contextlib.suppress(OSError):
                for event in events:
                    name = f"event: {event['type']}\n" if "type" in event else ""
                    self.wfile.write(f"{name}data: {json.dumps(event)}\n\n".encode())

        def log_message(self, *args):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_address[1]}/v1", requests
    finally:
        server.shutdown()
        server.server_close()
        thread.join(PATIENCE_S)


def to_messages(body):
    """Converts a request's messages to pydantic-ai's types."""
    messages, parts, names = [], [], {}
    for row in body["messages"]:
        role, content = row["role"], row.get("content")
        if role == "assistant":
            messages.append(ModelRequest(parts))
            parts = []
            tool_calls = [
                ToolCallPart(c["function"]["name"], c["function"]["arguments"], c["id"])
                for c in row.get("tool_calls", [])
            ]
            names |= {c.tool_call_id: c.tool_name for c in tool_calls}
            texts = [TextPart(content)] if content else []
            messages.append(ModelResponse(texts + tool_calls))
        elif role == "tool":
            id = row["tool_call_id"]
            _, end = json.JSONDecoder().raw_decode(content)  # an image note may follow
            parts.append(ToolReturnPart(names[id], content[:end], id))
        elif role == "system":
            parts.append(SystemPromptPart(content))
        else:
            parts.append(UserPromptPart(content))
    return [*messages, ModelRequest(parts)]


def policy_handler(policy):
    """Returns a handler that answers with a rule-based model."""

    def answer(body):
        tools = [SimpleNamespace(name=t["function"]["name"]) for t in body["tools"]]
        response = policy(to_messages(body), SimpleNamespace(function_tools=tools))
        part = response.parts[0]
        size = count_tokens(json.dumps([body["messages"], body["tools"]]))
        usage = {
            "prompt_tokens": size,
            "completion_tokens": 9,
            "total_tokens": size + 9,
        }
        return chat_completion((part.tool_name, part.args_as_dict()), usage=usage)

    return answer
