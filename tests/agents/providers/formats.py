"""The wire formats of OpenAI's Chat Completions and Responses, Anthropic's Messages and Google's generateContent.

Each function takes a `Message`, the request and a unique token, and returns the whole response and its stream's events.
"""

import json
import re
from dataclasses import dataclass

INPUT_TOKENS, OUTPUT_TOKENS = 11, 7
MEDIA = ("image", "image_url", "input_image", "document", "file", "input_file")


@dataclass(frozen=True)
class Message:
    text: str = ""
    calls: tuple = ()  # the name of each tool, and the JSON of its arguments
    is_at_limit: bool = False  # The token limit has ended it, within its last call if it has calls.
    has_reason: bool = True  # Only for Chat Completions, whose imitations may send none.

    @property
    def words(self):
        return re.findall(r"\S+\s*", self.text)


def pieces(arguments):
    """Split arguments within their last value, so that 12500 arrives as 125 and 00."""
    return [piece for piece in (arguments[:-3], arguments[-3:]) if piece]


def chat(message, request, token):
    head = {"id": f"chatcmpl-{token}", "created": 1, "model": request["model"]}
    usage = {
        "prompt_tokens": INPUT_TOKENS,
        "completion_tokens": OUTPUT_TOKENS,
        "total_tokens": INPUT_TOKENS + OUTPUT_TOKENS,
    }
    reason = "length" if message.is_at_limit else "tool_calls" if message.calls else "stop"
    calls, deltas = [], [{"role": "assistant", "content": ""}, *({"content": word} for word in message.words)]
    for index, (name, arguments) in enumerate(message.calls):
        call = {"id": f"call_{token}_{index}", "type": "function"}
        calls.append(call | {"function": {"name": name, "arguments": arguments}})
        deltas.append({"tool_calls": [call | {"index": index, "function": {"name": name, "arguments": ""}}]})
        deltas += ({"tool_calls": [{"index": index, "function": {"arguments": each}}]} for each in pieces(arguments))
    chunks = [{"choices": []}]  # Azure begins with the verdict of its filter.
    chunks += ({"choices": [{"index": 0, "delta": delta, "finish_reason": None}]} for delta in deltas)
    if message.has_reason:
        chunks.append({"choices": [{"index": 0, "delta": {}, "finish_reason": reason}]})
    if request.get("stream_options", {}).get("include_usage"):
        chunks.append({"choices": [], "usage": usage})
    said = {"role": "assistant", "content": message.text or None, "tool_calls": calls or None}
    choice = {"index": 0, "message": said, "finish_reason": reason}
    whole = head | {"object": "chat.completion", "choices": [choice], "usage": usage}
    return whole, [*(event(head | {"object": "chat.completion.chunk"} | each) for each in chunks), "data: [DONE]\n\n"]


def responses(message, request, token):
    head = {"id": f"resp_{token}", "object": "response", "created_at": 1, "model": request["model"]}
    status = "incomplete" if message.is_at_limit else "completed"
    output, events = [], [("created", {"response": head | {"status": "in_progress", "output": []}})]

    def add(item, empty, inner):
        place = {"output_index": len(output)}
        events.append(("output_item.added", place | {"item": item | empty | {"status": "in_progress"}}))
        events.extend((kind, place | {"item_id": item["id"]} | fields) for kind, fields in inner)
        output.append(item | {"status": status})
        events.append(("output_item.done", place | {"item": output[-1]}))

    if message.text:
        part = {"type": "output_text", "text": message.text, "annotations": []}
        inner = [("content_part.added", {"part": part | {"text": ""}})]
        inner += (("output_text.delta", {"delta": word, "logprobs": []}) for word in message.words)
        inner += [("output_text.done", {"text": message.text, "logprobs": []}), ("content_part.done", {"part": part})]
        item = {"type": "message", "id": f"msg_{token}", "role": "assistant", "content": [part]}
        add(item, {"content": []}, [(kind, fields | {"content_index": 0}) for kind, fields in inner])
    for index, (name, arguments) in enumerate(message.calls):
        item = {"type": "function_call", "id": f"fc_{token}_{index}", "call_id": f"call_{token}_{index}"}
        if any((tool["type"], tool.get("name")) == ("custom", name) for tool in request.get("tools", ())):
            add(item | {"type": "custom_tool_call", "name": name, "input": arguments}, {"input": ""}, [])
            continue
        call = {"name": name, "arguments": arguments}
        inner = [("function_call_arguments.delta", {"delta": each}) for each in pieces(arguments)]
        add(item | call, {"arguments": ""}, [*inner, ("function_call_arguments.done", call)])
    usage = {"input_tokens": INPUT_TOKENS, "output_tokens": OUTPUT_TOKENS, "total_tokens": INPUT_TOKENS + OUTPUT_TOKENS}
    usage |= {"input_tokens_details": {"cached_tokens": 0}, "output_tokens_details": {"reasoning_tokens": 0}}
    details = {"reason": "max_output_tokens"} if message.is_at_limit else None
    whole = head | {"status": status, "incomplete_details": details, "output": output, "usage": usage}
    events.append((status, {"response": whole}))
    return whole, [
        event({"type": f"response.{kind}", "sequence_number": at, **rest}) for at, (kind, rest) in enumerate(events)
    ]


def anthropic(message, request, token):
    head = {"id": f"msg_{token}", "type": "message", "role": "assistant", "model": request["model"]}
    usage = {"input_tokens": INPUT_TOKENS, "output_tokens": OUTPUT_TOKENS}
    start = head | {"content": [], "stop_reason": None, "usage": usage | {"output_tokens": 1}}
    content, events = [], [{"type": "message_start", "message": start}, {"type": "ping"}]

    def add(block, empty, deltas):
        events.append({"type": "content_block_start", "index": len(content), "content_block": block | empty})
        events.extend({"type": "content_block_delta", "index": len(content), "delta": delta} for delta in deltas)
        events.append({"type": "content_block_stop", "index": len(content)})
        content.append(block)

    if message.text:
        deltas = [{"type": "text_delta", "text": word} for word in message.words]
        add({"type": "text", "text": message.text}, {"text": ""}, deltas)
    for index, (name, arguments) in enumerate(message.calls):
        given = json.loads(arguments) if arguments.endswith("}") else {}
        deltas = [{"type": "input_json_delta", "partial_json": each} for each in pieces(arguments)]
        add({"type": "tool_use", "id": f"toolu_{token}_{index}", "name": name, "input": given}, {"input": {}}, deltas)
    reason = "max_tokens" if message.is_at_limit else "tool_use" if message.calls else "end_turn"
    end = {"stop_reason": reason, "stop_sequence": None}
    events += [{"type": "message_delta", "delta": end, "usage": usage}, {"type": "message_stop"}]
    return head | end | {"content": content, "usage": usage}, list(map(event, events))


def gemini(message, _request, token):
    def response(parts, written, **end):
        usage = {
            "promptTokenCount": INPUT_TOKENS,
            "candidatesTokenCount": written,
            "totalTokenCount": INPUT_TOKENS + written,
        }
        candidate = {"index": 0, "content": {"role": "model", "parts": parts}, **end}
        return {"candidates": [candidate], "usageMetadata": usage, "modelVersion": "m", "responseId": token}

    # A call arrives whole, or not at all.
    calls = [
        {"functionCall": {"name": name, "args": json.loads(text)}} for name, text in message.calls if text.endswith("}")
    ]
    parts = [*({"text": word} for word in message.words), *calls]
    end = {"finishReason": "MAX_TOKENS" if message.is_at_limit else "STOP"}
    events = [*(response([part], 0) for part in parts[:-1]), response(parts[-1:], OUTPUT_TOKENS, **end)]
    whole = response([{"text": message.text}, *calls] if message.text else calls, OUTPUT_TOKENS, **end)
    return whole, list(map(event, events))


def event(data):
    name = f"event: {data['type']}\n" if "type" in data else ""
    return f"{name}data: {json.dumps(data)}\n\n"


FORMATS = {"chat": chat, "responses": responses, "anthropic": anthropic, "gemini": gemini}


def as_chat(body):
    """Return the history in a request of any format as messages of Chat Completions, without ids."""
    messages = []

    def add(role, text="", call=None):
        if role != "assistant" or not messages or messages[-1]["role"] != role:
            messages.append({"role": role, "content": "", "tool_calls": []})
        messages[-1]["content"] += text if isinstance(text, str) else json.dumps(text)
        if call is not None:
            given = call.get("arguments") or json.dumps(call.get("input") or call.get("args") or {})
            arguments = json.loads(given) if given.endswith("}") else given
            messages[-1]["tool_calls"].append({"function": [call["name"], arguments]})

    for item in body.get("messages") or body.get("input") or body["contents"]:
        role = item.get("role", "").replace("model", "assistant")
        content = (item.get("content") or item.get("parts") or []) if role else [item]
        for part in [{"text": content}] if isinstance(content, str) else content:
            if "text" in part:
                add(role, part["text"])
            elif part.get("type") in MEDIA or "inlineData" in part:
                continue
            elif "name" in part.get("functionCall", part):
                add("assistant", call=part.get("functionCall", part))
            else:
                add("tool", part.get("content") or part.get("output") or part["functionResponse"]["response"])
        for call in item.get("tool_calls") or ():
            add(role, call=call["function"])
    return messages
