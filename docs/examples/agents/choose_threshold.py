import coordq

routes = {
    "billing": ["There is a wrong charge on my card", "Send me the invoice"],
    "shipping": ["Track my parcel", "My delivery is late"],
}
fitting = ["Track the parcel", "A wrong charge", "I need an invoice"]
unrelated = ["Deal me a card", "Play the next track", "Sing a song"]

for threshold in (0.2, 0.4, 0.6, 0.8):
    router = coordq.SemanticRouter(routes, embedder="lexical", threshold=threshold)
    routed = sum(router.route(text).route is not None for text in fitting)
    refused = sum(router.route(text).route is None for text in unrelated)
    print(f"{threshold}: routes {routed} fitting texts, refuses {refused} unrelated ones")
