"""Runs a BERT or MPNet encoder on ONNX Runtime, from the weights that its makers publish.

The layers are written in the text syntax of ONNX. `[name]` stands for a tensor of the weights.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import onnx
import onnxruntime
from safetensors import safe_open

if TYPE_CHECKING:
    from coordq.fleet.routing.similarity.embedder import Matrix

_GRAPH: Final = """
<ir_version: 9, opset_import: ["" : 20]>
encoder (int64[N] tokens, int64[N] positions, int64[N, N] distances) => (float[N, D] x{layers}) {{
    by_head = Constant <value_ints = [0, {heads}, -1]> ()
    flat = Constant <value_ints = [0, -1]> ()
    scale = Constant <value_float = {scale:e}> ()
    word = Gather([embeddings.word_embeddings.weight], tokens)
    position = Gather([embeddings.position_embeddings.weight], positions)
    {inputs}
    x0 = {norm}(embedded, [embeddings.LayerNorm.weight], [embeddings.LayerNorm.bias])
    {body}
}}
"""
_INPUTS: Final = {
    "bert": """
        zero = Constant <value_int = 0> ()
        segment = Gather([embeddings.token_type_embeddings.weight], zero)
        embedded = Sum(word, position, segment)
        bias = Constant <value_float = 0.0> ()
    """,
    "mpnet": """
        embedded = Add(word, position)
        by_distance = Gather([encoder.relative_attention_bias.weight], distances)
        bias = Transpose <perm = [2, 0, 1]> (by_distance)
    """,
}
_LAYER: Final = """
    q{n} = Gemm <transB = 1> (x{n}, {query})
    k{n} = Gemm <transB = 1> (x{n}, {key})
    v{n} = Gemm <transB = 1> (x{n}, {value})
    q_split{n} = Reshape(q{n}, by_head)
    k_split{n} = Reshape(k{n}, by_head)
    v_split{n} = Reshape(v{n}, by_head)
    queries{n} = Transpose <perm = [1, 0, 2]> (q_split{n})
    keys{n} = Transpose <perm = [1, 2, 0]> (k_split{n})
    values{n} = Transpose <perm = [1, 0, 2]> (v_split{n})
    products{n} = MatMul(queries{n}, keys{n})
    scaled{n} = Mul(products{n}, scale)
    scores{n} = Add(scaled{n}, bias)
    shares{n} = Softmax(scores{n})
    heads{n} = MatMul(shares{n}, values{n})
    by_token{n} = Transpose <perm = [1, 0, 2]> (heads{n})
    joined{n} = Reshape(by_token{n}, flat)
    attention{n} = Gemm <transB = 1> (joined{n}, {output})
    with_attention{n} = Add(x{n}, attention{n})
    middle{n} = {norm}(with_attention{n}, {first_norm})

    wide{n} = Gemm <transB = 1> (middle{n}, {up})
    active{n} = Gelu(wide{n})
    narrow{n} = Gemm <transB = 1> (active{n}, {down})
    with_narrow{n} = Add(middle{n}, narrow{n})
    x{next} = {norm}(with_narrow{n}, {second_norm})
"""
_PARTS: Final = {
    "query": ("attention.self.query", "attention.attn.q"),
    "key": ("attention.self.key", "attention.attn.k"),
    "value": ("attention.self.value", "attention.attn.v"),
    "output": ("attention.output.dense", "attention.attn.o"),
    "first_norm": ("attention.output.LayerNorm", "attention.LayerNorm"),
    "up": ("intermediate.dense", "intermediate.dense"),
    "down": ("output.dense", "output.dense"),
    "second_norm": ("output.LayerNorm", "output.LayerNorm"),
}
"""The names of a layer's weights: in BERT, in MPNet."""
_WEIGHT: Final = re.compile(r"\[([\w.]+\.(?:weight|bias))\]")
_BUCKET_STARTS: Final = (1, 2, 3, 4, 5, 6, 7, 8, 12, 16, 23, 32, 46, 64, 91)
"""MPNet sorts the distances between tokens into 16 buckets for each direction."""


class Transformer:
    """Turns tokens into vectors, on the calling thread and without the GIL. Thread-safe.

    config: the model's config.json. Raises ValueError for another architecture.
    """

    def __init__(self, config: Mapping[str, Any], weights: Path) -> None:
        kind, activation = config["model_type"], config["hidden_act"]
        if kind not in _INPUTS or activation != "gelu":
            raise ValueError(f"it is {kind} with {activation}, not bert or mpnet with gelu")
        self._first_position = 2 if kind == "mpnet" else 0
        self._session = _session(_graph(config), weights)

    def encode(self, tokens: Sequence[int]) -> Matrix:
        """Returns a vector for each token."""
        places = np.arange(len(tokens))
        ahead = places - places[:, None]
        inputs = {
            "tokens": np.array(tokens),
            "positions": places + self._first_position,
            "distances": np.digitize(abs(ahead), _BUCKET_STARTS) + 16 * (ahead > 0),
        }
        vectors: Matrix = self._session.run(None, inputs)[0]
        return vectors


def _graph(config: Mapping[str, Any]) -> str:
    kind, heads = config["model_type"], int(config["num_attention_heads"])
    norm = f"LayerNormalization <epsilon = {config['layer_norm_eps']:e}> "
    layers = []
    for n in range(config["num_hidden_layers"]):
        names = {part: f"encoder.layer.{n}.{of[kind == 'mpnet']}" for part, of in _PARTS.items()}
        parts = {part: f"[{name}.weight], [{name}.bias]" for part, name in names.items()}
        layers.append(_LAYER.format(n=n, next=n + 1, norm=norm, **parts))
    return _GRAPH.format(
        layers=len(layers),
        heads=heads,
        scale=(config["hidden_size"] / heads) ** -0.5,
        inputs=_INPUTS[kind],
        norm=norm,
        body="".join(layers),
    )


def _session(graph: str, weights: Path) -> Any:
    """Loads a graph. The weights are passed beside it, which saves two copies of them."""
    model = onnx.parser.parse_model(_WEIGHT.sub(lambda name: name[1].replace(".", "_"), graph))
    with safe_open(weights, "numpy") as file:
        tensors = {
            name.replace(".", "_"): np.asarray(file.get_tensor(name), dtype=np.float32)
            for name in _WEIGHT.findall(graph)
        }
    for name, tensor in tensors.items():
        declared = model.graph.initializer.add(name=name, dims=tensor.shape)
        declared.data_type, declared.data_location = declared.FLOAT, declared.EXTERNAL
        declared.external_data.add(key="location", value="memory")
    values = [onnxruntime.OrtValue.ortvalue_from_numpy(one) for one in tensors.values()]
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # workers have a process for each core already
    options.add_external_initializers(list(tensors), values)
    onnxruntime.disable_telemetry_events()
    return onnxruntime.InferenceSession(
        model.SerializeToString(), options, providers=["CPUExecutionProvider"]
    )
