"""Pictures of flows: text, Mermaid and SVG."""
