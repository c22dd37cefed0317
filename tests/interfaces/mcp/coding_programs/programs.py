"""How each coding program is pointed at a model on loopback, and how it offers its tools.

Nothing here may give a program a permission. Those come from the guides.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from pathlib import Path

from benchmarks.provider import Json, ToolCall


def write_file(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


class Program(ABC):
    """The methods that take a `request` read what the program has sent to its model."""

    title: str
    """The program's name in the guides."""
    command: str
    tool_prefix: str

    @abstractmethod
    def set_up(self, home: Path, model_url: str) -> dict[str, str]:
        """Chooses the model, and turns telemetry and updates off. Returns variables to set."""

    @abstractmethod
    def last_result(self, request: Json) -> str:
        """Returns what the latest tool has answered."""

    @abstractmethod
    def run(self, command: str) -> ToolCall:
        """Returns a call of the program's shell tool."""

    @abstractmethod
    def write(self, path: Path, line: str) -> ToolCall:
        """Returns a call of the program's tool that creates a file."""

    def is_agent(self, request: Json) -> bool:
        """Returns False for the program's own requests, such as that for a session's title."""
        return bool(request.get("tools"))

    def offers(self, request: Json, tool: str) -> bool:
        return self.tool_prefix + tool in json.dumps(request)

    def call(self, request: Json, tool: str, arguments: Json) -> ToolCall:
        """Returns a call of one of coordq's tools."""
        return self.tool_prefix + tool, arguments


class ClaudeCode(Program):
    title = "Claude Code"
    command = "claude"
    tool_prefix = "mcp__coordq__"

    def set_up(self, home: Path, model_url: str) -> dict[str, str]:
        return {
            "ANTHROPIC_BASE_URL": model_url.removesuffix("/v1"),
            "ANTHROPIC_API_KEY": "none",
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        }

    def last_result(self, request: Json) -> str:
        contents = [message["content"] for message in request["messages"]]
        blocks = [block for content in contents if isinstance(content, list) for block in content]
        result = [block["content"] for block in blocks if block["type"] == "tool_result"][-1]
        return result if isinstance(result, str) else result[0]["text"]

    def run(self, command: str) -> ToolCall:
        return "Bash", {"command": command}

    def write(self, path: Path, line: str) -> ToolCall:
        return "Write", {"file_path": str(path), "content": f"{line}\n"}


class Codex(Program):
    """Its default model has one tool, which runs JavaScript that calls the others."""

    title = "Codex"
    command = "codex"
    tool_prefix = "mcp__coordq__"

    def set_up(self, home: Path, model_url: str) -> dict[str, str]:
        settings = f"""
            model_provider = "scripted"
            model_providers.scripted = {{name = "scripted", base_url = "{model_url}"}}
            check_for_update_on_startup = false
            analytics.enabled = false
        """
        write_file(home / ".codex/config.toml", settings)
        return {}

    def is_agent(self, request: Json) -> bool:
        return True

    def offers(self, request: Json, tool: str) -> bool:
        return "mcp__coordq: " in json.dumps(request)  # It lists the server, and not its tools.

    def last_result(self, request: Json) -> str:
        output = [item["output"] for item in request["input"] if "output" in item][-1]
        return output if isinstance(output, str) else "\n".join(part["text"] for part in output)

    def call(self, request: Json, tool: str, arguments: Json) -> ToolCall:
        return self._script(self.tool_prefix + tool, arguments, ".structuredContent")

    def run(self, command: str) -> ToolCall:
        return self._script("exec_command", {"cmd": command, "yield_time_ms": 30_000}, ".output")

    def write(self, path: Path, line: str) -> ToolCall:
        patch = f"*** Begin Patch\n*** Add File: {path}\n+{line}\n*** End Patch"
        return self._script("apply_patch", patch)

    def _script(self, tool: str, arguments: Json | str, field: str = "") -> ToolCall:
        return "exec", (
            '// @exec: {"yield_time_ms": 120000}\n'
            f"const answer = await tools.{tool}({json.dumps(arguments)});\n"
            f"text(answer{field} ?? answer);"
        )


class GoogleFormat(Program):
    def last_result(self, request: Json) -> str:
        parts = [part for message in request["contents"] for part in message["parts"]]
        answer = [part["functionResponse"] for part in parts if "functionResponse" in part][-1]
        return "\n".join(map(str, answer["response"].values()))


class GeminiCLI(GoogleFormat):
    title = "Gemini CLI"
    command = "gemini"
    tool_prefix = "mcp_coordq_"

    def set_up(self, home: Path, model_url: str) -> dict[str, str]:
        settings = {
            "security": {"auth": {"selectedType": "gemini-api-key"}},
            "privacy": {"usageStatisticsEnabled": False},
            "general": {"enableAutoUpdate": False, "enableAutoUpdateNotification": False},
        }
        write_file(home / ".gemini/settings.json", json.dumps(settings))
        return {
            "GOOGLE_GEMINI_BASE_URL": model_url.removesuffix("/v1"),
            "GEMINI_API_KEY": "none",
            "GEMINI_MODEL": "gemini-2.5-pro",
        }

    def run(self, command: str) -> ToolCall:
        return "run_shell_command", {"command": command}

    def write(self, path: Path, line: str) -> ToolCall:
        return "write_file", {"file_path": str(path), "content": f"{line}\n"}


class OpenCode(GoogleFormat):
    """It uses Google's format here, in which it leaves the most out of a tool's schema."""

    title = "opencode"
    command = "opencode"
    tool_prefix = "coordq_"

    def set_up(self, home: Path, model_url: str) -> dict[str, str]:
        settings = {
            "model": "google/gemini-2.5-pro",
            "provider": {"google": {"options": {"baseURL": model_url, "apiKey": "none"}}},
            "autoupdate": False,
            "share": "disabled",
        }
        write_file(home / ".config/opencode/opencode.json", json.dumps(settings))
        return {"OPENCODE_DISABLE_MODELS_FETCH": "1", "npm_config_offline": "true"}

    def call(self, request: Json, tool: str, arguments: Json) -> ToolCall:
        """Keeps to the schema that has arrived, whose objects allow no keys."""
        name = self.tool_prefix + tool
        declarations = request["tools"][0]["functionDeclarations"]
        (known,) = [one["parameters"]["properties"] for one in declarations if one["name"] == name]
        objects = {key: value for key, value in arguments.items() if isinstance(value, dict)}
        for key in objects:
            assert {"type": "string"} in known[key].get("anyOf", []), known[key]
        return name, arguments | {key: json.dumps(value) for key, value in objects.items()}

    def run(self, command: str) -> ToolCall:
        return "bash", {"command": command}

    def write(self, path: Path, line: str) -> ToolCall:
        return "write", {"filePath": str(path), "content": f"{line}\n"}


PROGRAMS = (ClaudeCode(), Codex(), GeminiCLI(), OpenCode())
