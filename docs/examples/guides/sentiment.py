from typing import Annotated

import coordq
from coordq import INJECTED, Depends

agent = coordq.Agent("reviews")


class Model:
    """Stands in for a model that is slow to load."""

    loads = 0

    def predict(self, text: str) -> str:
        return "positive" if "good" in text else "negative"


def load_model() -> Model:
    Model.loads += 1
    return Model()


LoadedModel = Annotated[Model, Depends(load_model, scope="worker")]


@agent.task
def classify(text: str, model: LoadedModel = INJECTED) -> str:
    return f"{model.predict(text)} (models loaded: {Model.loads})"


if __name__ == "__main__":
    for text in ["a good book", "a dull book"]:
        print(classify.delay(text).result(timeout=60))
