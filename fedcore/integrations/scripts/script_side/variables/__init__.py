"""Save and restore a script's own variables, such as a count of steps or a running loss.

- `own_variables`: which variables are saved at a place in the loop, and when they are put back
- `bytecode`: which names a frame may still read
- `script_code`: which code is the script's own, and what it does with its names
- `holders`: what has changed in one dict, list, array or object, and how to put that back
- `watch`: the objects with which the script has reached its loop, and a pickle that refers to them
- `enumeration`: let ``enumerate`` count on in a resumed epoch
"""
