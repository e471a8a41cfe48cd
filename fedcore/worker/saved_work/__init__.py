"""What a worker keeps on disk so that a restart does not cost it the round.

- `checkpoint`: the state of a training that is under way.
- `answer_file`: a finished answer. A site's gate stores its answers in the same form.
- `store`: decides which of them belong to an order.
"""
