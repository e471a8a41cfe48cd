// Command etcd is the store of the default version of Kubernetes.
//
// conda-forge's etcd 3.4.16 is so old that the API server cannot answer lists from its cache.
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() {
	etcdmain.Main(os.Args)
}
