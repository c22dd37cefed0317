from workers.tickets import classify

handle = classify.delay("My invoice is wrong")
print("enqueued", handle.id)
print("category:", handle.result(timeout=60))
