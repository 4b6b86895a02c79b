// Prints those of its arguments, as JSON, that are folders in which server.pem is valid for store.test by ca.pem.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"os"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	accepted := []string{}
	for _, folder := range os.Args[1:] {
		options := x509.VerifyOptions{DNSName: "store.test", Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
		options.Roots.AppendCertsFromPEM(must(os.ReadFile(folder + "/ca.pem")))
		sent := must(tls.LoadX509KeyPair(folder+"/server.pem", folder+"/server.pem")).Certificate
		for _, certificate := range sent[1:] {
			options.Intermediates.AddCert(must(x509.ParseCertificate(certificate)))
		}
		if _, err := must(x509.ParseCertificate(sent[0])).Verify(options); err == nil {
			accepted = append(accepted, folder)
		}
	}
	json.NewEncoder(os.Stdout).Encode(accepted)
}
